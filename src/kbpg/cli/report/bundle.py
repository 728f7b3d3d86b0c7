"""Collect the files of a support bundle. Whatever a host or the user has written passes `bundle_filter.py`."""

import io
import json
import platform
import zipfile
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path

from kbpg.cli.report.bundle_filter import (
    COMMANDS_WITH_PUBLIC_ERRORS,
    MessageFilter,
    public_command,
    public_values,
)
from kbpg.common.errors import KbpgError
from kbpg.common.secret import Mask, Secret, mask_json_strings
from kbpg.common.version import kbpg_version
from kbpg.engine import journal
from kbpg.engine.facts import NotKnown
from kbpg.engine.transport.host import Reader
from kbpg.health.batch import query_hosts
from kbpg.health.diagnose import Diagnosis
from kbpg.inventory.model import Inventory
from kbpg.operations.logs.reader import LogReader, SourcedEntry
from kbpg.operations.logs.sources import Source
from kbpg.operations.logs.transfer import LogRequest
from kbpg.services.machine import HardwareFact, SystemFact

MAX_RUNS = 100
MAX_COMMANDS_PER_RUN = 100
MAX_ENTRIES_PER_LOG = 3000
MAX_REPEATS_PER_MINUTE = 3
_FINDING_KEYS = ("id", "severity", "host", "title", "seen", "explains")
"""The evidence and the remedy may quote files and statements."""


class Bundle:
    """`missing` describes what could not be collected."""

    def __init__(self, inventory: Inventory, mask: Mask) -> None:
        self.missing: list[str] = []
        withheld: list[Secret] = []
        settings = public_values(inventory, withheld)
        redactor = journal.Redactor(withheld)
        self._filter = MessageFilter(inventory, lambda text: redactor.mask(mask(text)))
        self._files: dict[str, list[str]] = {}
        self._add_json("inventory.json", settings)

    def note_missing(self, text: str) -> None:
        self.missing.append(self._filter.message(text))

    @contextmanager
    def collecting(self, part: str) -> Iterator[None]:
        """A part that fails does not stop the others."""
        try:
            yield
        except (KbpgError, NotKnown) as error:
            self.note_missing(f"{part}: {error}")

    def add_versions(self, hosts: Mapping[str, Reader]) -> None:
        facts = query_hosts(hosts, dict.fromkeys(hosts, (HardwareFact(), SystemFact())))
        systems = {}
        for name in hosts:
            with self.collecting(f"versions of {name}"):
                systems[name] = asdict(facts.get(HardwareFact(), name))
                systems[name] |= asdict(facts.get(SystemFact(), name))
        controller = {"python": platform.python_version(), "system": platform.platform()}
        self._add_json("versions.json", {"kbpg": kbpg_version(), "controller": controller, "hosts": systems})

    def add_diagnosis(self, diagnosis: Diagnosis) -> None:
        document = diagnosis.to_json()
        document["findings"] = [{key: each[key] for key in _FINDING_KEYS} for each in document["findings"]]
        self._add_json("findings.json", document)
        if diagnosis.snapshot:
            state = diagnosis.snapshot.health.state
            self._add_json("status.json", [*map(asdict, state.members), *map(asdict, state.proxies)])

    def add_journal(self, directory: Path) -> None:
        lines = self._files["journal.txt"] = []
        for name in reversed(journal.list_journal_files(directory)[:MAX_RUNS]):
            with self.collecting("journal"):
                lines += map(self._filter.message, _describe_run(journal.read_journal(directory, name)))

    def add_logs(self, readers: Sequence[LogReader], request: LogRequest) -> None:
        started = {reader.source: reader.read(request) for reader in readers}
        lines: list[str] = []
        for source, entries in started.items():
            last = deque(self._log_lines(source, entries), MAX_ENTRIES_PER_LOG)
            if len(last) == MAX_ENTRIES_PER_LOG:
                start = last[0].partition(" ")[0]
                self.note_missing(
                    f"{source.container} on {source.host} before {start}: too long; use --until"
                )
            lines += last
        self._files["logs.txt"] = sorted(lines)

    def to_zip(self) -> bytes:
        content = io.BytesIO()
        with zipfile.ZipFile(content, "w", zipfile.ZIP_DEFLATED) as archive:
            for name, lines in {**self._files, "missing.txt": self.missing}.items():
                archive.writestr(name, "".join(f"{line}\n" for line in lines))
        return content.getvalue()

    def _add_json(self, name: str, document: object) -> None:
        filtered = mask_json_strings(document, self._filter.message)
        self._files[name] = [json.dumps(filtered, indent=2, default=sorted)]

    def _log_lines(self, source: Source, entries: Iterable[SourcedEntry]) -> Iterator[str]:
        minute = None
        repeats = Counter[str | None]()
        for entry in (each.entry for each in entries):
            if not (minute and entry.time.startswith(minute)):
                minute = entry.time.rpartition(":")[0]
                repeats.clear()
            message = self._filter.log_message(entry, source.container)
            repeats[message] += 1
            if message and repeats[message] <= MAX_REPEATS_PER_MINUTE:
                service = entry.service(source.container)
                yield f"{entry.time} {source.host} {service} {entry.heading.level} {message}"


def _describe_run(run: journal.RunRecord) -> Iterator[str]:
    result = "unfinished" if run.code is None else f"exit {run.code}"
    yield f"{run.started:%FT%TZ} kbpg {run.command} ({run.kbpg}): {result} after {run.duration_seconds:.1f} s"
    entries = [each for each in run.entries if each.status != 0 or not each.is_read_only]
    for each in entries[-MAX_COMMANDS_PER_RUN:]:
        command = public_command(" ".join(each.command))
        yield f"  {each.time:%T} {each.host} {each.seconds:.2f} s {command}: {each.status}"
    if run.ending and run.command.startswith(COMMANDS_WITH_PUBLIC_ERRORS):
        yield f"  error: {run.ending}"
