"""Finds the commands in the manual's pages, and stores their recorded output.

The scenarios run ```sh blocks. If a ```text block follows one, record.py fills it with the output.
```bash blocks are examples that are not run.
"""

import json
import re
import textwrap
from dataclasses import dataclass
from pathlib import Path

DOCS = Path(__file__).resolve().parents[2] / "docs"
RECORDING = "recording.jsonl"
HEADING_OR_BLOCK = re.compile(
    r"^## (?P<heading>.*)"
    r"|^(?P<indent> *)```sh\n(?P<commands>(?:.*\n)*?) *```\n(?:\n* *```text\n(?P<output>(?:.*\n)*?) *```$)?",
    re.MULTILINE,
)


@dataclass(frozen=True)
class Block:
    section: str
    """The page and heading, such as "hosts.md#Maintenance"."""
    commands: str
    indent: str
    output_span: tuple[int, int] | None
    """The position of the output in the page, if the page shows it."""


def blocks_of(page: str) -> list[Block]:
    blocks, heading = [], ""
    for match in HEADING_OR_BLOCK.finditer((DOCS / page).read_text()):
        if match["heading"]:
            heading = match["heading"]
        else:
            span = None if match["output"] is None else match.span("output")
            blocks.append(Block(f"{page}#{heading}", textwrap.dedent(match["commands"]), match["indent"], span))
    return blocks


def record(block: Block, output: str) -> None:
    # One unbuffered write, because several threads may record at once.
    with open(RECORDING, "ab", buffering=0) as file:
        file.write(f"{json.dumps([block.section, block.commands, output])}\n".encode())


def read_recording(path: Path) -> dict[tuple[str, str], str]:
    """Returns the last output of each block, by its section and commands."""
    rows = map(json.loads, path.read_text().splitlines())
    return {(section, commands): output for section, commands, output in rows}
