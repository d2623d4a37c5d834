"""Fit text into the columns of a terminal, where a character can be zero, one or two columns wide."""

from __future__ import annotations

from rich.cells import cell_len, chop_cells


def padded(text: str, width: int) -> str:
    """Pad text with trailing spaces to `width` columns."""
    return text + " " * (width - cell_len(text))


def shortened(text: str, width: int) -> str:
    """Shorten text that exceeds `width` columns by replacing its middle with an ellipsis."""
    if cell_len(text) <= width:
        return text
    start = chop_cells(text, max(2, width // 2))[0]
    end = chop_cells(text[::-1], max(2, (width - 1) // 2))[0][::-1]
    return f"{start}…{end}"


def wrapped(text: str, width: int | None, indent: str = "") -> list[str]:
    """Wrap text at spaces to `width` columns, indenting every line but the first.

    Words are never split. If `width` is None, the text is returned as a single line.
    """
    first, *words = text.split(" ")
    lines = [first]
    for word in words:
        if width is None or not lines[-1].strip() or cell_len(f"{lines[-1]} {word}") <= width:
            lines[-1] += f" {word}"
        else:
            lines.append(indent + word)
    return lines
