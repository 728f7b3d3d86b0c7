{
  // Replaces the meta refresh on an interactive page, so that a click or a drag is not interrupted
  const QUIET_MS = 3000;
  // The status matters more. This is less than the margin after which the page counts as stale
  const MAX_DELAY_MS = 8000;
  const due = performance.now() + 1000 * Number(document.currentScript.dataset.every);
  let busyUntil = 0;
  for (const type of ["pointerdown", "pointermove", "keydown", "wheel", "touchmove"]) {
    addEventListener(type, () => { busyUntil = performance.now() + QUIET_MS; }, { passive: true });
  }
  const timer = setInterval(() => {
    const isBusy = performance.now() < busyUntil || !getSelection().isCollapsed;
    if (performance.now() < due + (isBusy ? MAX_DELAY_MS : 0)) return;
    clearInterval(timer);
    location.reload();
  }, 200);
}
