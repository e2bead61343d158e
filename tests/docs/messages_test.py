"""The headings of docs/troubleshooting.md quote messages. Each must still be in the sources."""

import re

from programs import ROOT


def test_every_quoted_message_is_in_the_sources():
    files = [
        file
        for folder in ("src", "tools", "bridges", "cmake")
        for file in (ROOT / folder).rglob("*")
        if file.suffix in (".cpp", ".hpp", ".py", ".in", ".cmake")
    ]
    # Joins literals that continue on the next line.
    sources = re.sub(r'"\s*\n\s*f?"', "", "".join(file.read_text() for file in files))
    messages = re.findall(r"^### `(.*)`$", (ROOT / "docs/troubleshooting.md").read_text(), re.MULTILINE)
    assert messages
    # "…" is a formatted value.
    patterns = {message: r"\{[^{}]*\}".join(map(re.escape, message.split("…"))) for message in messages}
    assert [message for message, pattern in patterns.items() if not re.search(pattern, sources)] == []
