#!/usr/bin/env python3
"""Fills the manual's output blocks with what the commands printed in the last run of each install scenario."""

import argparse
import os
import re
import sys
import textwrap
from pathlib import Path

from pages import DOCS, RECORDING, blocks_of, read_recording

LOGS = Path(os.environ.get("DROVER_CACHE", Path.home() / ".cache/drover"), "logs/install")
# If several scenarios run a block, the last one here provides its output.
SCENARIOS = ("kubernetes", "one_machine", "three_machines")
TOKEN = re.compile(r"(drover[\w.-]{12})[\w.=-]{48,}")


def tidy(output: str) -> str:
    """Shortens tokens and the scenario's home directory."""
    output = re.sub(rf"{re.escape(str(LOGS))}/\w+", "~", TOKEN.sub(r"\1…", output))
    return "".join(f"{line.rstrip()}\n" for line in output.strip("\n").splitlines())


def fill(page: str, outputs: dict[tuple[str, str], str]) -> bool:
    """Returns whether every output block of the page had a recording."""
    text, complete = (DOCS / page).read_text(), True
    for block in reversed(blocks_of(page)):
        if not block.output_span:
            continue
        if output := outputs.get((block.section, block.commands)):
            start, end = block.output_span
            text = text[:start] + textwrap.indent(tidy(output), block.indent) + text[end:]
        else:
            print(f"{block.section}: no recorded output of: {block.commands.splitlines()[0]}", file=sys.stderr)
            complete = False
    (DOCS / page).write_text(text)
    return complete


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("pages", nargs="*", type=Path, help="pages in docs/ (default: all that a scenario ran)")
    pages = {page.name for page in parser.parse_args().pages}
    outputs: dict[tuple[str, str], str] = {}
    for scenario in SCENARIOS:
        if (path := LOGS / scenario / RECORDING).exists():
            outputs |= read_recording(path)
    if not outputs:
        parser.error(f"no recordings in {LOGS}: run e2e/install/run first")
    pages = pages or {section.split("#")[0] for section, _ in outputs}
    incomplete = [page for page in sorted(pages) if not fill(page, outputs)]
    return 1 if incomplete else 0


if __name__ == "__main__":
    sys.exit(main())
