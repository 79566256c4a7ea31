"""Runs the programs in examples/, and compares their steps with those of jaxdec or NumPy."""

import contextlib
import io
import ipaddress
import itertools
import re
import shlex
import shutil
import sys
import time

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import psutil
import pytest
import scipy.special
from PIL import Image

import jaxdec
from examples import ad_psgd, from_scratch, train
from jaxdec.errors import ConfigError
from tests import ROOT
from tests.support import runs

pytestmark = pytest.mark.slow

EXAMPLES = ROOT / "examples"
BLOCKS = re.findall(r"```bash\n(.*?)```", (EXAMPLES / "README.md").read_text(), flags=re.DOTALL)
COMMANDS = [shlex.split(line, comments=True) for block in BLOCKS for line in block.splitlines()]
# The pattern of each command's last line, by the name of its case.
LAST_LINES = {
    "from_scratch": r"step 500: loss 0\.[0-4]",
    "ad_psgd": r"mean model's loss 0\.[0-2]\d+, gradients per worker \[5\d(, 5\d\d){7}\]",
    "early_stopping": r"Scores of the models kept by validation loss",
    "train": r"step 600: .* test accuracy=0\.9[5-9]",
    "decentlam": r"step 600: .* test accuracy=0\.9",
    "launch": r"step 600: .* test accuracy=0\.9[5-9]",
}
SHORT = {
    "nodes": 4,
    "model.width": 16,
    "algorithm.weight_decay": 0.5,
    "steps": 9,
    "eval_every": 4,
    "checkpoint_every": 5,  # The run resumes in the middle of the graph's period.
    "seed": 1,
}


def assert_close(found, expected, atol):
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, rtol=0, atol=atol), found, expected)


def run(words, folder, code=0):
    """Runs a command on a copy of the examples. Returns its output, and where it has listened."""
    shutil.copytree(EXAMPLES, folder / "examples", dirs_exist_ok=True)
    program = [sys.executable, *(["-m", "jaxdec"] if words[0] == "jaxdec" else []), *words[1:]]
    deadline, addresses = time.monotonic() + runs.HANGS, set()
    with (
        open(path := folder / "output.txt", "w") as output,
        psutil.Popen(program, cwd=folder, stdout=output, stderr=output) as process,
    ):
        try:
            while process.poll() is None:
                assert time.monotonic() < deadline, path.read_text()
                with contextlib.suppress(psutil.Error):  # A process has just ended.
                    for child in process.children(recursive=True):
                        sockets = child.net_connections("tcp")
                        addresses |= {x.laddr.ip for x in sockets if x.status == "LISTEN"}
                time.sleep(0.2)
        finally:
            if process.poll() is None:
                for each in process, *process.children(recursive=True):
                    each.kill()
    assert process.returncode == code, path.read_text()
    return path.read_text(), addresses


@pytest.mark.release
@pytest.mark.oldest
@pytest.mark.weekly("early_stopping", "decentlam", "launch")
@pytest.mark.parametrize(
    ("words", "last"), list(zip(COMMANDS, LAST_LINES.values(), strict=True)), ids=list(LAST_LINES)
)
def test_the_commands_of_the_readme_train(words, last, tmp_path, monkeypatch):
    monkeypatch.setenv("TEST_DRAWS_PLOTS", "1")
    output, _ = run(words, tmp_path)
    assert re.search(last, output.splitlines()[-1]), output


@pytest.mark.parametrize("example", [from_scratch, ad_psgd])
def test_the_plain_examples_do_not_import_jaxdec(example):
    source = (ROOT / example.__file__).read_text()
    assert not re.search(r"^\s*(import|from) (jaxdec|examples|\.)", source, flags=re.MULTILINE)


def toy_loss(params, inputs):
    """The loss of both plain examples, without Flax or optax."""
    first, last = params["params"].values()
    hidden = jnp.maximum(inputs @ first["kernel"] + first["bias"][None], 0)
    logits = hidden @ last["kernel"] + last["bias"][None]
    return -jax.nn.log_softmax(logits)[jnp.arange(len(inputs)), inputs[:, :10].argmax(-1)].mean()


@pytest.mark.parametrize(
    ("name", "algorithm", "rate"),
    [("adam", "decentralized_adamw", 3e-3), ("decentlam", "decentlam", 0.03)],
)
def test_the_transforms_take_the_steps_of_from_scratch(name, algorithm, rate):
    n, steps = 8, 12  # In later steps, rounding decides the sign of a ReLU's input.
    tx = jaxdec.algorithms.by_name(algorithm, jaxdec.Gossip(jaxdec.topology.ring(n)), rate)

    @jaxdec.nodes.simulate
    def step(state, inputs):
        params, opt_state = state
        updates, opt_state = tx.update(jax.grad(toy_loss)(params, inputs), opt_state, params)
        return optax.apply_updates(params, updates), opt_state

    params = from_scratch.MODEL.init(jax.random.key(0), jnp.zeros((1, 32)))
    state = jaxdec.nodes.stack((params, tx.init(params)), n)
    for inputs in np.random.default_rng(0).standard_normal((steps, n, 16, 32), np.float32):
        state = step(state, inputs)
    found = from_scratch.train(from_scratch.OPTIMIZERS[name], jax.devices(), steps)
    assert_close(found, state[0], atol=1e-5)


def test_the_simulator_takes_the_steps_of_ad_psgd(tmp_path):
    """Both get the same batches and times, and draw neighbours from equally seeded generators."""
    n, steps, found = 8, 16, []
    work = [list(itertools.islice(ad_psgd.work(i), 4 * steps)) for i in range(n)]
    times = np.array([[time for time, _ in each] for each in work])
    np.save(tmp_path / "seconds.npy", np.diff(times, prepend=0).ravel())
    order = np.argsort(times, axis=None)[: n * steps] // times.shape[1]
    assert 0 in order  # The slow worker applies a very stale gradient.
    assert order[-1] % 2  # No average is pending, which the simulator would leave out.

    def stop(progress):  # Near the end of a run, workers would begin no further gradients.
        found.extend(map(progress.node, range(n)))
        progress.stop()

    jaxdec.fit(
        ad_psgd.MODEL.init(jax.random.key(0), jnp.zeros((1, 32))),
        toy_loss,
        train=jaxdec.each_node(lambda i: (inputs for _, inputs in work[i])),
        optimizer=optax.sgd(0.2),
        engine="async",
        topology="ring",
        nodes=n,
        batch_size=16 * n,
        steps=2 * steps,
        eval_every=steps,
        clock={"measured": str(tmp_path / "seconds.npy"), "latency": 0.0, "model_bytes": 1.0},
        callbacks=[stop],
        verbose=False,
    )
    assert_close(ad_psgd.train(n * steps), found, atol=1e-5)


def configured(**fields):
    config = train.get_config()
    config.update_from_flattened_dict(SHORT | fields)
    return config


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    """The workdir, final state and printed numbers of a short run, with two devices per node."""
    folder, lines = tmp_path_factory.mktemp("trained"), []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(train, "log", lines.append)
        state = train.train(configured(), str(folder))
    return folder, state, numbers("\n".join(lines))


def numbers(output):
    """Returns the step, loss, consensus distance and accuracy of each evaluation."""
    pattern = r"step (\d+): loss=(.*), consensus distance=(.*), test accuracy=(.*)"
    return np.array(re.findall(pattern, output), float)


def forward(layers, inputs):
    """Returns the inputs of each layer of an MLP, and its logits."""
    values = [inputs.reshape(len(inputs), -1)]
    for layer in layers.values():
        logits = values[-1] @ layer["kernel"] + layer["bias"]
        values.append(np.maximum(logits, 0))
    return values[:-1], logits


def loss_and_gradient(layers, inputs, labels):
    values, logits = forward(layers, inputs)
    logs, targets = scipy.special.log_softmax(logits, axis=1), np.eye(logits.shape[1])[labels]
    error, grads = (np.exp(logs) - targets) / len(labels), {}
    for name, x in reversed(list(zip(layers, values, strict=True))):
        grads[name] = {"kernel": x.T @ error, "bias": error.sum(0)}
        error = error @ layers[name]["kernel"].T * (x > 0)
    return -(logs * targets).sum(1).mean(), grads


def test_the_trainer_equals_dense_numpy(trained):
    n, steps, seed, data = 4, SHORT["steps"], SHORT["seed"], jaxdec.data.load("digits")
    batches = data.batches(jaxdec.data.split("iid", data.train.groups, n, seed), 32, seed, steps)
    params = train.MLP(16, 2, 10).init(jax.random.key(seed), jnp.zeros((1, 8, 8)))["params"]
    leaves, structure = jax.tree.flatten(params)
    assert [x.shape for x in leaves[1::2]] == [(64, 16), (16, 16), (16, 10)]

    def flat(layers):
        return np.concatenate([np.ravel(x) for x in jax.tree.leaves(layers)], dtype=np.float64)

    def unflat(row):
        parts = np.split(row, np.cumsum([x.size for x in leaves])[:-1])
        return structure.unflatten(x.reshape(y.shape) for x, y in zip(parts, leaves, strict=True))

    X, M, V, test, printed = np.tile(flat(params), (n, 1)), 0, 0, data.test[:], []
    for t in range(steps):
        each = map(loss_and_gradient, map(unflat, X), batches[t]["inputs"], batches[t]["labels"])
        losses, grads = zip(*each, strict=True)
        G, W = np.stack(list(map(flat, grads))), jaxdec.topology.one_peer_exponential(n).matrix(t)
        M, V = 0.9 * M + 0.1 * G, 0.999 * V + 0.001 * G**2
        U = M / (1 - 0.9 ** (t + 1)) / (np.sqrt(V / (1 - 0.999 ** (t + 1))) + 1e-8)
        rate = 0.01 * (1 + np.cos(np.pi * t / steps)) / 2
        X = (1 - 0.5 * rate) * W @ X - rate * U
        if t + 1 in (4, 8, 9):
            predicted = forward(unflat(X.mean(0)), test["inputs"])[1].argmax(1)
            distance, accuracy = np.sqrt(X.var(0).sum()), np.mean(predicted == test["labels"])
            printed.append([t + 1, np.mean(losses), distance, accuracy])
    _, state, found = trained
    assert_close(
        np.hstack([np.reshape(x, (n, -1)) for x in jax.tree.leaves(state.params)]), X, 1e-5
    )
    assert_close(found, np.array(printed), atol=1e-4)


def test_a_resumed_run_ends_with_the_same_bits(trained, tmp_path, capsys):
    folder, expected, _ = trained
    shutil.copytree(folder / "5", tmp_path / "5")
    found = train.train(configured(eval_every=100), str(tmp_path))
    assert "have taken 5 of 9 steps" in capsys.readouterr().out
    assert_close(jax.tree.leaves(found), jax.tree.leaves(expected), atol=0)


@pytest.mark.oldest
def test_two_processes_on_loopback_equal_one(trained, tmp_path):
    flags = [f"--config.{field}={value}" for field, value in SHORT.items()]
    launch = "jaxdec", "launch", "--processes=2", "--devices=4", "examples/train.py"
    output, addresses = run([*launch, "--workdir=two", *flags], tmp_path)
    assert addresses
    for address in map(ipaddress.ip_address, addresses):
        assert (getattr(address, "ipv4_mapped", None) or address).is_loopback
    _, expected, printed = trained
    with ocp.StandardCheckpointer() as checkpointer:
        found = checkpointer.restore(tmp_path / "two" / "9" / "state", expected)
    assert_close(found.params, expected.params, atol=0)
    assert_close(numbers(output), printed, atol=1e-4)


def test_the_trainer_reads_a_dataset_of_tfds(tmp_path, capsys):
    import tensorflow_datasets as tfds

    (folder := tmp_path / "stripes" / "1.0.0").mkdir(parents=True)
    features = {
        "image": tfds.features.Image(shape=(3, 2, 3)),
        "label": tfds.features.ClassLabel(num_classes=3),
    }
    info = tfds.core.DatasetInfo(
        builder=tfds.core.DatasetIdentity("stripes", tfds.core.Version(folder.name), folder, ""),
        features=tfds.features.FeaturesDict(features),
    )
    examples = [{"image": stripe(i % 3), "label": i % 3} for i in range(12)]
    writer = tfds.core.SequentialWriter(info, 12, file_format="array_record")
    writer.initialize_splits(["train", "test"])
    writer.add_examples({"train": examples, "test": examples})
    writer.close_all()
    fields = {"data.name": "stripes", "data.data_dir": str(tmp_path), "topology.name": "ring"}
    train.train(configured(**fields, checkpoint_every=9), str(tmp_path / "run"))
    assert numbers(capsys.readouterr().out)[-1, -1] == 1


def stripe(row):
    """Returns a black PNG image with one white row."""
    pixels = np.zeros((3, 2, 3), np.uint8)
    pixels[row] = 255
    Image.fromarray(pixels).save(png := io.BytesIO(), "PNG")
    return png.getvalue()


@pytest.mark.parametrize(
    ("field", "value", "remedy"),
    [
        ("nodes", 3, r"use one of \[2, 4, 8\]"),
        ("nodes", 1, "with one GPU set JAX_PLATFORMS=cpu"),
        ("nodes", 0, "at least 1"),
        ("batch_size", 7, "a multiple of the 8 devices"),
        ("eval_every", 0, "at least 1"),
        ("algorithm.name", "adam", "use one of .*decentlam"),
        ("algorithm.learning_rate", np.nan, "at least 0"),
        ("topology.name", "rnig", "did you mean ring"),
        ("steps", 20, "has 9; use that value, or another --workdir"),
    ],
)
def test_a_bad_field_is_named_with_a_remedy(field, value, remedy, trained):
    def start(config):
        train.check(config)
        train.train(config, str(trained[0]))

    with pytest.raises(ConfigError, match=rf"^{field}={value!r}.*{remedy}.*\Z"):
        start(configured(**{field: value}))


@pytest.mark.release
@pytest.mark.weekly("*=x*", "*=nope*", "*README*", "steps=3*")
@pytest.mark.parametrize(
    ("flag", "message"),
    [
        ("--config.stpes=3", "--config.stpes=3 sets no field; use one of .*steps"),
        ("--config.steps=x", "flag --config.steps=x: invalid literal .*; see --help"),
        ("--config.data.name=nope", "data.name='nope' is unknown.*choices: .*digits"),
        ("--workdir=examples/README.md", "workdir='examples/README.md' cannot .*; use another"),
        ("steps=3", "'steps=3' is not a flag; write --config.FIELD=VALUE"),
    ],
)
def test_a_bad_command_line_gets_one_line(flag, message, tmp_path):
    output, _ = run(["python", "examples/train.py", flag], tmp_path, code=1)
    assert re.fullmatch(f"error: {message}.*\n", output)
