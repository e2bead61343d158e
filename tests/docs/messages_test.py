"""Checks that the messages which docs/troubleshooting.md quotes are still in the sources.

Each line of a `text` block is a message, and indented lines continue it. A block that directly follows an
HTML comment is skipped, since it quotes another program or is a sample.
"""

import re

from programs import ROOT


def quoted_messages():
    page = (ROOT / "docs/troubleshooting.md").read_text()
    blocks = re.findall(r"(?<!-->\n)^```text\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
    return [message for block in blocks for message in re.sub(r"\n +", " ", block).splitlines()]


def source_text():
    files = [
        file
        for folder in ("src", "cuda", "tools", "bridges", "cmake")
        for file in (ROOT / folder).rglob("*")
        if file.suffix in (".cpp", ".hpp", ".py", ".in", ".cmake")
    ]
    # Joins literals that continue on the next line.
    return re.sub(r'"\s*\n\s*f?"', "", "".join(file.read_text() for file in files))


def pattern_of(text):
    """In the page, "…" stands for the placeholders of formatted values, or for itself."""
    return r"(?:…|(?:\$?\{[^{}]*\})+)".join(map(re.escape, text.split("…")))


def test_every_quoted_message_is_in_the_sources():
    messages = quoted_messages()
    assert messages
    sources = source_text()
    # A message may be assembled from several literals, which meet at semicolons.
    clauses = [clause.strip("…") for message in messages for clause in message.split("; ")]
    assert [clause for clause in clauses if not re.search(pattern_of(clause), sources)] == []
