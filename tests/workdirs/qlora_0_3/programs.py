"""Fine-tunes the tiny model of finetune_0_3 with QLoRA."""

import optax

import jaxdec

MODEL, FILE = "../finetune_0_3/model", "../finetune_0_3/sums.jsonl"


def fit(workdir):
    data = jaxdec.data.load("conversations", files=FILE, pretrained=MODEL, context=64)
    return jaxdec.fit(
        jaxdec.models.from_pretrained(MODEL, lora_rank=1, quantize="nf4"),
        jaxdec.make_loss(),
        train=data.train,
        optimizer=optax.sgd(0.1),
        nodes=1,
        batch_size=2,
        steps=4,
        checkpoint_every=2,
        workdir=workdir,
    )


if __name__ == "__main__":
    fit("run")
