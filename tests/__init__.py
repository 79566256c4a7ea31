import pathlib

ROOT = pathlib.Path(__file__).parent.parent
STARTUP = ROOT / "tests" / "startup"
