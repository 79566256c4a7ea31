"""Show what a model will learn from your records: jaxdec preview --config=finetune.

It takes the config flags of jaxdec train, such as --config.data.files=chats.jsonl. It prints some
training examples as the model will see them, with the tokens that the loss covers between ⟦ and ⟧,
and counts what was cut or left out. It reads the model's tokenizer, but not its weights.

--records=3 sets the number of examples, which are evenly spaced over the training set.
"""

import io
import itertools
import re
import sys
from collections.abc import Iterator, Sequence

import numpy as np
from absl import flags
from rich.text import Text

from jaxdec.config import factories
from jaxdec.console import screen
from jaxdec.contrib.finetuning.chats.chat_tokenizer import ChatTokenizer
from jaxdec.data import Batch, conversations, huggingface
from jaxdec.data.packing import Tokens
from jaxdec.errors import ConfigError
from jaxdec.tools import command

RECORDS = flags.DEFINE_integer("records", 3, "Number of examples to print.", lower_bound=0)

_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")  # A terminal would obey these.


def examples(rows: Batch, count: int) -> Iterator[Tokens]:
    """Yields `count` evenly spaced examples of packed rows, or all if there are fewer."""
    ends = np.cumsum(rows["segments"].max(axis=1))
    for index in np.arange(count := min(count, ends[-1])) * ends[-1] // max(count, 1):
        row = np.searchsorted(ends, index, side="right")
        segments = rows["segments"][row]
        own = segments == segments.max() - (ends[row] - 1 - index)
        inputs, labels = rows["inputs"][row][own], rows["labels"][row][own]
        ids = np.append(inputs, labels[-1:][labels[-1:] >= 0])
        yield Tokens(ids, np.append(False, labels >= 0)[: len(ids)])


def marked(example: Tokens, tokenizer: ChatTokenizer) -> Text:
    """Returns an example's text, with brackets and colour around what is learned."""
    text, start, end = Text(), 0, 0
    for is_learned, run in itertools.groupby(example.learned):
        end += len(list(run))
        decoded = tokenizer.decode(example.ids[:end].tolist())  # Alone, a part may lose a space.
        part, start = _CONTROL.sub(lambda x: repr(x[0])[1:-1], decoded[start:]), len(decoded)
        text.append(f"⟦{part}⟧" if is_learned else part, "bold green" if is_learned else None)
    return text


def main(_: Sequence[str]) -> None:
    """Runs `jaxdec preview`. Exits with 2 if the config or the data is invalid."""
    if isinstance(sys.stdout, io.TextIOWrapper):  # Its encoding may lack the data's characters.
        sys.stdout.reconfigure(errors="backslashreplace")
    config, console = command.CONFIG.value, screen()
    with command.failures():
        if config.data.name != conversations.NAME or config.task.file is not None:
            raise ConfigError(
                f"config.data.name={config.data.name!r} has no records to show; jaxdec preview "
                f"needs the built-in dataset {conversations.NAME!r}, as in --config=finetune"
            )
        train = factories.make_dataset(config).train
        tokenizer = ChatTokenizer(
            huggingface.resolve(config.model.pretrained, config.model.revision, config.model.base)
        )
    rows = train.take(np.arange(len(train)))
    for number, example in enumerate(examples(rows, RECORDS.value), 1):
        console.print(f"example {number}, with ⟦what is learned⟧:", style="bold")
        console.print(marked(example, tokenizer), end="\n\n", soft_wrap=True)
    for line in getattr(train, "report", "").split("; "):
        console.print(line, soft_wrap=True)
    learned, total = (rows["labels"] >= 0).sum(), (rows["segments"] > 0).sum()
    console.print(
        f"{len(train):,} training rows, in which {learned:,} of {total:,} tokens are learned"
    )


def start() -> None:
    """Parses the command line and prints the preview."""
    command.start(main, str(__doc__), required=[command.CONFIG])
