"""Measure the CPU time of the log parser and the history's scrubber, at the usual size and at ten times that.

    script/bench parsers

This needs no lab. Both truncate long input, so ten times the size is also measured with ten times their limits.
"""

import argparse
import time
import timeit
from collections.abc import Callable
from unittest.mock import patch

from kbpg.on_host.history import scrub
from kbpg.on_host.log_parsing import entries
from kbpg.on_host.log_parsing.lines import EPOCH, LogLine

PREFIX = "2026-12-31 18:49:50.553 UTC [828] (client backend) shop\t"
ORDINARY_ENTRIES = f"""{PREFIX}LOG:  connection authorized: user=app database=shop application_name=shop
{PREFIX}ERROR:  permission denied for table accounts
{PREFIX}STATEMENT:  update accounts
\tset password = 'secret' where id = 7
2026-12-31 18:32:41,705 INFO: no action. I am (db-1), the leader with the lock
"""


def parse_log(text: str) -> list[str]:
    assembler = entries.EntryAssembler()
    lines = f"{PREFIX}LOG:  statement: {text}".split("\n")
    found = [entry for line in lines for entry in assembler.add(LogLine(EPOCH, line))]
    return [entry.masked_text() for entry in found + assembler.flush()]


CASES: dict[str, tuple[Callable[[str], object], str]] = {
    "log: 10,000 ordinary lines": (parse_log, ORDINARY_ENTRIES * 2000),
    "log: 128,000 empty continuation lines": (parse_log, "\n\t" * 128_000),
    "log: the same after an emoji": (parse_log, "\N{ELEPHANT}" + "\n\t" * 128_000),
    "log: 256 kB of ://:": (parse_log, "://:" * 64_000),
    "log: 256 kB of ALTER ROLE": (parse_log, "password_" + " alter role" * 23_000),
    "scrubber: 10 kB of statements": (scrub.scrub, "select a from b where c in (1, 'two'); " * 256),
}


def milliseconds(parse: Callable[[str], object], text: str) -> float:
    return 1000 * min(timeit.repeat(lambda: parse(text), timer=time.process_time, number=1, repeat=3))


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    print("| input | usual size | ten times | with ten times the limits |\n|---|---|---|---|")
    for name, (parse, text) in CASES.items():
        usual = milliseconds(parse, text)
        truncated = milliseconds(parse, text * 10)
        with (
            patch.object(entries, "MAX_ENTRY_LENGTH", entries.MAX_ENTRY_LENGTH * 10),
            patch.object(scrub, "MAX_LENGTH", scrub.MAX_LENGTH * 10),
        ):
            complete = milliseconds(parse, text * 10)
        print(f"| {name} | {usual:.0f} ms | {truncated:.0f} ms | {complete:.0f} ms |")


if __name__ == "__main__":
    main()
