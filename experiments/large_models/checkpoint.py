"""Loads a public Llama checkpoint into `Gpt`, and compares its logits with those of transformers.

Run: python -m experiments.large_models.checkpoint   (pip install torch transformers)
"""

import pathlib
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

from experiments.study import write_lines
from jaxdec.models import Gpt

NAME = "HuggingFaceTB/SmolLM2-135M-Instruct"
TEXT = (
    "In decentralized training, each node keeps its own copy of the model. It computes gradients "
    "on its own data, and then averages its parameters with those of a few neighbours."
)
LAYERS = {
    "attention_norm": "input_layernorm",
    "attention_out": "self_attn.o_proj",
    "mlp_norm": "post_attention_layernorm",
    "gate": "mlp.gate_proj",
    "up": "mlp.up_proj",
    "down": "mlp.down_proj",
}
OTHERS = {"embed": "model.embed_tokens", "norm": "model.norm", "head": "lm_head"}


def convert(config: Any, weights: dict[str, np.ndarray]) -> Gpt:
    """Returns a scanned `Gpt` from the config and state dict of a `LlamaForCausalLM`."""
    width, kv_heads = config.hidden_size, config.num_key_value_heads
    model = nnx.eval_shape(
        lambda: Gpt(
            (config.max_position_embeddings,),
            config.vocab_size,
            config.num_hidden_layers,
            config.num_attention_heads,
            width,
            "llama",
            kv_heads=kv_heads,
            mlp=config.intermediate_size,
            rope_base=config.rope_parameters["rope_theta"],
            tie_embeddings=config.tie_word_embeddings,
            scan_layers=True,
            rngs=nnx.Rngs(0),
        )
    )

    def stacked(name: str) -> np.ndarray:
        return np.stack([weights[f"model.layers.{i}.{name}.weight"].T for i in range(model.layers)])

    def load(path: tuple[str, ...], variable: nnx.Param) -> nnx.Param:
        name = path[-2]
        if name == "qkv":
            grouped = (model.layers, width, kv_heads, -1)
            parts = [stacked(f"self_attn.{x}_proj").reshape(grouped) for x in "qkv"]
            value = np.concatenate(parts, axis=-1)
        else:
            value = stacked(LAYERS[name]) if name in LAYERS else weights[f"{OTHERS[name]}.weight"]
        return variable.replace(jnp.asarray(value.reshape(variable.shape)))

    return nnx.merge(nnx.graphdef(model), nnx.map_state(load, nnx.state(model)))


def main() -> None:
    import transformers

    reference = transformers.AutoModelForCausalLM.from_pretrained(NAME, dtype="float32")
    tokens = transformers.AutoTokenizer.from_pretrained(NAME)(TEXT, return_tensors="pt").input_ids
    expected = reference(tokens).logits.detach().numpy()
    model = convert(reference.config, {k: x.numpy() for k, x in reference.state_dict().items()})
    logits = jax.jit(Gpt.__call__)(model, tokens.numpy())
    line = {
        "checkpoint": NAME,
        "transformers": transformers.__version__,
        "tokens": tokens.shape[1],
        "largest logit": f"{np.abs(expected).max():.1f}",
        "largest difference": f"{np.abs(logits - expected).max():.1e}",
    }
    print(line)
    np.testing.assert_allclose(logits, expected, atol=1e-3)
    write_lines(pathlib.Path(__file__).parent, [line], "checkpoint.jsonl")


if __name__ == "__main__":
    main()
