"""`jaxdec preview` prints examples as the model sees them."""

from tests.support import runs, tiny_llama
from tests.support.tiny_llama import END, START, chat, write_records


def test_learned_tokens_are_marked_and_losses_are_counted(tmp_path):
    records = [chat("[red]é\x1b", "a", "b", "c") | {"Rating": 1}, chat("d", "e" * 99)]
    path = write_records(tmp_path / "a.jsonl", records)
    fields = {"model.pretrained": tiny_llama.folder(), "data.context": 64}
    fields |= {"data.files": path, "data.test_files": path}
    done = runs.call(
        "preview", "--config=finetune", *(f"--config.{k}={x}" for k, x in fields.items())
    )
    assert (done.returncode, done.stderr) == (0, "")
    turn = f"{START}user\n{{}}{END}\n{START}assistant\n⟦{{}}{END}⟧"
    assert turn.format("[red]é\\x1b", "a") + "\n" + turn.format("b", "c") in done.stdout
    assert f"⟦{'e' * 45}⟧" in done.stdout
    assert done.stdout.splitlines()[-3:] == [
        f"1 truncated (first: {path}, line 2)",
        f'1 with the unused field "rating" (first: {path}, line 1)',
        "2 training rows, in which 49 of 116 tokens are learned",
    ]


def test_other_datasets_and_missing_variants_are_one_error():
    assert "has no records to show" in runs.call("preview", "--config=quickstart").stderr
    assert runs.call("preview", "--config=quickstart:x").stderr == (
        "error: --config=quickstart:x: quickstart has no variants; use --config=quickstart\n"
    )
