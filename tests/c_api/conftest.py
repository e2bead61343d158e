import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "support"))
from programs import own_folder  # noqa: F401 (a fixture)
