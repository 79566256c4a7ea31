"""Writes a table of text cells for a terminal, a notebook, Markdown or LaTeX."""

import html
import math
import re
from collections.abc import Callable, Sequence
from typing import NamedTuple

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


class Table(NamedTuple):
    """A header, rows of cells, and the sentences below them."""

    header: Sequence[str]
    rows: Sequence[Sequence[str]]
    footer: Sequence[str] = ()

    def as_text(self) -> str:
        widths = [max(map(len, column)) for column in zip(self.header, *self.rows, strict=True)]
        cells = [self.header, ["-" * width for width in widths], *self.rows]
        lines = ["  ".join(map(str.ljust, line, widths)).rstrip() for line in cells]
        return "\n".join([*lines, " ".join(self.footer)]).rstrip()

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
        first, *others = ["| " + " | ".join(line) + " |" for line in [self.header, *self.rows]]
        lines = [first, "|" + "---|" * len(self.header), *others, "", " ".join(self.footer)]
        return "\n".join(lines).rstrip()

    def as_latex(self) -> str:
        """Returns a tabular that needs the package booktabs. Its small type fits seven columns."""
        header, *rows = [" & ".join(line) + r" \\" for line in [self.header, *self.rows]]
        begin = f"\\begin{{tabular}}{{@{{}}{'l' * len(self.header)}@{{}}}}"
        lines = [begin, r"\toprule", header, r"\midrule", *rows, r"\bottomrule", r"\end{tabular}"]
        lines += [r"\par\smallskip", *self.footer] if self.footer else []
        return "\n".join([r"{\footnotesize\setlength{\tabcolsep}{3pt}", *lines, r"\par}"])

    def escaped(self, escape: Callable[[str], str]) -> "Table":
        """Returns the table with `escape` applied to each text, which is put on one line."""
        header, *rows, footer = (
            [escape(" ".join(cell.split())) for cell in line]
            for line in (self.header, *self.rows, self.footer)
        )
        return Table(header, rows, footer)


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


def estimate(values: Sequence[float], sign: str = "") -> str:
    """Formats a mean and its standard error, to two significant digits of the error.

    >>> estimate([0.951, 0.962, 0.958]), estimate([0.951], "+"), estimate([7300, 8100])
    ('0.9570 ± 0.0032', '+0.951', '7,700 ± 400')
    """
    mean, error = map(float, mean_and_error(values or [math.nan]))
    if math.isnan(mean):
        return "–"
    if not (1e-5 <= error < 1e6 and abs(mean) < 1e7):
        text = f"{mean:{sign},.0f}" if 1e3 <= abs(mean) < 1e7 else f"{mean:{sign}.4g}"
        text += f" ± {error:.2g}" if math.isfinite(error) else ""
    else:
        digits = 1 - math.floor(math.log10(error))
        form = f",.{max(digits, 0)}f"
        text = f"{round(mean, digits):{sign}{form}} ± {round(error, digits):{form}}"
    return re.sub("^-", "−", text)
