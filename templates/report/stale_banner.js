{
  const banner = document.querySelector(".aged"), icon = document.querySelector("link[rel=icon]");
  const written = Date.parse(banner.dataset.written), limit = Number(banner.dataset.limit);
  const units = [["s", 1], ["min", 60], ["h", 3600], ["days", 86400]];
  const markIfStale = () => {
    // performance.now() covers a device whose clock is behind while the reload hangs
    const age = Math.max(Date.now() - written, performance.now()) / 1000;
    if (age < limit) return;
    const [unit, size] = units.findLast(([, size]) => age >= 2 * size) ?? units[0];
    banner.querySelector(".ago").textContent = `${Math.floor(age / size)} ${unit}`;
    if (document.documentElement.classList.contains("old")) return;
    document.documentElement.classList.add("old");
    document.title = `stale: ${document.title}`;
    icon.href = icon.href.replace(/fill='%23\w+'/, "fill='%23888888'");
  };
  markIfStale();
  setInterval(markIfStale, 1000);
}
