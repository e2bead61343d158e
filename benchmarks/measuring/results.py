"""Formats repeated measurements."""

from statistics import median


def format_median(values, decimals):
    return f"{median(values):.{decimals}f}" if values else "-"


def format_range(values, decimals):
    """Returns "median (smallest..largest)"."""
    return (
        f"{format_median(values, decimals)} ({min(values):.{decimals}f}..{max(values):.{decimals}f})"
        if values
        else "-"
    )


def markdown_table(headings, lines):
    return "\n".join(
        [
            f"| {' | '.join(headings)} |",
            "|---" * len(headings) + "|",
            *(f"| {' | '.join(map(str, cells))} |" for cells in lines),
        ]
    )
