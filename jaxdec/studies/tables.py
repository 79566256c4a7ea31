"""Writes a table of text cells for a terminal, a notebook, Markdown or LaTeX."""

import html
import itertools
import math
import re
import statistics
import textwrap
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

from jaxdec.studies.outcome import mean_and_error

_LATEX = {x: f"\\{x}" for x in "&%$#_{}"} | {
    "\\": r"\textbackslash{}",
    "~": r"\textasciitilde{}",
    "^": r"\textasciicircum{}",
    "<": r"\textless{}",
    ">": r"\textgreater{}",
    "|": r"\textbar{}",
    "[": "{[}",  # After a line break, these two would be its arguments.
    "*": "{*}",
    "±": r"$\pm$",
    "†": r"$^\dagger$",
    "−": "$-$",
    "–": "--",
    "×": r"$\times$",
}
_GREEK = """alpha beta gamma delta epsilon zeta eta theta iota kappa lambda mu nu xi pi rho sigma
    tau upsilon phi chi psi omega Gamma Delta Theta Lambda Pi Sigma Phi Psi Omega"""
_LATEX |= {
    letter: f"$\\{name}$"
    for letter, name in zip("αβγδεζηθικλμνξπρστυφχψωΓΔΘΛΠΣΦΨΩ", _GREEK.split(), strict=True)
}
_LATEX |= {digit: f"$_{i}$" for i, digit in enumerate("₀₁₂₃₄₅₆₇₈₉")}
_LATEX |= {digit: f"$^{i}$" for i, digit in enumerate("⁰¹²³⁴⁵⁶⁷⁸⁹")}
TEXT_WIDTH = 120
_LATEX_WIDTH = 96  # The characters in small type that fit into a text of 5.5 inches.


class Table(NamedTuple):
    """A header, rows of cells, and the sentences below them.

    Attributes:
      bold: The row and column of each cell that Markdown and LaTeX show in bold.
      headings: The rows whose first cell is the title of the rows below.
    """

    header: Sequence[str]
    rows: Sequence[Sequence[str]]
    footer: Sequence[str] = ()
    bold: Collection[tuple[int, int]] = ()
    headings: Collection[int] = ()

    def as_text(self) -> str:
        """Returns the table in at most `TEXT_WIDTH` columns.

        If needed, the header takes several lines, and then the last columns continue below.
        """
        parts = [[0]]
        for j in range(1, len(self.header)):
            if len(parts[-1]) > 1 and self._text_widths([*parts[-1], j]) is None:
                parts.append([0])
            parts[-1].append(j)
        blocks = ["\n".join(self._text_lines(part)) for part in parts]
        footer = _wrapped(" ".join(self.footer), TEXT_WIDTH)
        return "\n".join(["\n\n".join(blocks), *footer]).rstrip()

    def _text_widths(self, columns: Sequence[int]) -> list[int] | None:
        """Returns widths that wrap the header as little as possible, or None if none fit."""
        titles = [self.header[j] for j in columns]
        least = [
            max(map(len, ["", *self.header[j].split(), *(row[j] for row in self.rows)]))
            for j in columns
        ]
        for limit in range(TEXT_WIDTH, 0, -1):
            widths = [max(low, min(len(x), limit)) for low, x in zip(least, titles, strict=True)]
            if sum(widths) + 2 * (len(widths) - 1) <= TEXT_WIDTH:
                return widths
        return None

    def _text_lines(self, columns: Sequence[int]) -> list[str]:
        widths = self._text_widths(columns) or [TEXT_WIDTH // 2 - 1] * len(columns)  # Two at most.

        def lines(row: Sequence[str]) -> list[str]:
            cells = [_wrapped(row[j], width) for j, width in zip(columns, widths, strict=True)]
            rows = itertools.zip_longest(*cells, fillvalue="")
            return ["  ".join(map(str.ljust, line, widths)).rstrip() for line in rows]

        found = [*lines(self.header), "  ".join("-" * width for width in widths)]
        for i, row in enumerate(self.rows):
            found += ["", *lines(row)] if i and i in self.headings else lines(row)
        return found

    def as_html(self) -> str:
        def row(tag: str, cells: Sequence[str]) -> str:
            return f"<tr>{''.join(f'<{tag}>{html.escape(x)}</{tag}>' for x in cells)}</tr>"

        body = row("th", self.header) + "".join(row("td", each) for each in self.rows)
        return f"<table>{body}</table>{html.escape(' '.join(self.footer))}"

    def as_markdown(self) -> str:
        """Returns the table. The cells may hold Markdown, unless they are `escaped`.

        >>> print(Table(["a", "b"], [["1", "2"]]).as_markdown())
        | a | b |
        |---|---|
        | 1 | 2 |
        """
        rows = self._marked("**%s**", "*%s*")
        first, *others = ["| " + " | ".join(line) + " |" for line in [self.header, *rows]]
        lines = [first, "|" + "---|" * len(self.header), *others, "", " ".join(self.footer)]
        return "\n".join(lines).rstrip()

    def as_latex(self) -> str:
        """Escapes the table, and returns it in small type. It needs the package booktabs.

        Columns of conditions that would exceed the text's width continue in another tabular.
        """
        escaped, lines = self.escaped(for_latex), []
        rows = escaped._marked(r"\textbf{%s}", r"\emph{%s}")
        for columns in self._parts():
            lines += [f"\\begin{{tabular}}{{@{{}}{'l' * len(columns)}@{{}}}}", r"\toprule"]
            lines.append(" & ".join(escaped.header[j] for j in columns) + r" \\")
            for i, row in enumerate(rows):
                lines += [r"\midrule"] * (i == 0 or i in self.headings)
                heading = f"\\multicolumn{{{len(columns)}}}{{@{{}}l}}{{{row[0]}}}"
                cells = [heading] if i in self.headings else [row[j] for j in columns]
                lines.append(" & ".join(cells) + r" \\")
            lines += [r"\bottomrule", r"\end{tabular}", r"\par\smallskip"]
        return "\n".join(
            [r"{\footnotesize\setlength{\tabcolsep}{3pt}", *lines, *escaped.footer, r"\par}"]
        )

    def _parts(self) -> list[list[int]]:
        """Divides the columns into few equal parts that fit, each beginning with the first."""
        rows = [row for i, row in enumerate(self.rows) if i not in self.headings]
        widths = [max(map(len, column)) + 2 for column in zip(self.header, *rows, strict=True)]
        others = list(range(1, len(widths)))
        for count in range(1, len(widths)):
            size = math.ceil(len(others) / count)
            parts = [[0, *others[i : i + size]] for i in range(0, len(others), size)]
            if not self.headings or all(sum(widths[j] for j in x) <= _LATEX_WIDTH for x in parts):
                break
        return parts

    def _marked(self, bold: str, heading: str) -> list[list[str]]:
        """Returns the rows, with two format strings applied to the bold cells and the headings."""
        forms = dict.fromkeys(self.bold, bold) | {(i, 0): heading for i in self.headings}
        return [
            [forms.get((i, j), "%s") % (cell,) for j, cell in enumerate(row)]
            for i, row in enumerate(self.rows)
        ]

    def escaped(self, escape: Callable[[str], str]) -> "Table":
        """Returns the table with `escape` applied to each text, which is put on one line."""
        header, *rows, footer = (
            [escape(" ".join(cell.split())) for cell in line]
            for line in (self.header, *self.rows, self.footer)
        )
        return self._replace(header=header, rows=rows, footer=footer)


def _wrapped(text: str, width: int) -> list[str]:
    return [text] if len(text) <= width else textwrap.wrap(text, width, break_on_hyphens=False)


def for_latex(text: str) -> str:
    r"""Escapes text for LaTeX.

    >>> print(for_latex("top_k 5% ± β₂"))
    top\_k 5\% $\pm$ $\beta$$_2$
    """
    return "".join(_LATEX.get(x, x) for x in text)


def for_markdown(text: str) -> str:
    """Escapes text for Markdown."""
    return re.sub(r"[\\`*_\[\]<>|$&~]", r"\\\g<0>", text)


def for_spreadsheet(value: object) -> object:
    """Puts an apostrophe before text that a spreadsheet would evaluate as a formula."""
    return f"'{value}" if isinstance(value, str) and re.match(r"\s*[=+@-]", value) else value


def estimates[K](samples: Mapping[K, Any], sign: str = "") -> dict[K, str]:
    """Formats the mean and standard error of each sample, with one number of digits for all.

    A typical error gets two significant digits, and the smallest keeps at least one. Numbers of an
    extreme size get an exponent instead.

    >>> estimates({"a": [0.951, 0.962, 0.958], "b": [0.9]}), estimates({"c": [7300, 8100]}, "+")
    ({'a': '0.9570 ± 0.0032', 'b': '0.9000'}, {'c': '+7,700 ± 400'})
    """
    pairs = {k: [*map(float, mean_and_error(list(x) or [math.nan]))] for k, x in samples.items()}
    wanted = {name: _digits(*pair) for name, pair in pairs.items()}
    known = [x for x in wanted.values() if x is not None] or [0]
    digits = max(statistics.median_low(known), max(known) - 1)
    found = {}
    for name, (mean, error) in pairs.items():
        if wanted[name] is None and mean:
            form = ".2e"
        else:
            form, mean, error = f",.{max(digits, 0)}f", round(mean, digits), round(error, digits)
        text = f"{mean:{sign}{form}}" + f" ± {error:{form}}" * math.isfinite(error)
        found[name] = "–" if math.isnan(mean) else re.sub("^-", "−", text)
    return found


def _digits(mean: float, error: float) -> int | None:
    """Returns the decimal places that an estimate needs, or None if it is zero or extreme."""
    if 1e-5 <= error < 1e6 and abs(mean) < 1e7:
        return 1 - math.floor(math.log10(error))
    if not (1e-4 <= abs(mean) < 1e7) or error >= 1e6:
        return None
    return max(3 - math.floor(math.log10(abs(mean))), 0)
