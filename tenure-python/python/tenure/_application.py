"""Tells the application's code from its libraries."""

import contextlib
import functools
import glob
import os
import sys
from types import FrameType

_STDLIB = os.path.dirname(contextlib.__file__) + os.sep

# The modules that create locks. Their packages are the application, even if they're installed like a library.
_modules: set[str] = set()


def note_application() -> None:
    """Call this directly from a function that the application has called."""
    _modules.add(sys._getframemodulename(2) or "")


def is_library(frame: FrameType) -> bool:
    path = frame.f_code.co_filename
    is_in_site_packages = f"-packages{os.sep}" in path
    if path.startswith("<frozen ") or (path.startswith(_STDLIB) and not is_in_site_packages):
        return True

    package = str(frame.f_globals.get("__name__")).partition(".")[0]
    if package == "tenure":
        return True
    if any(module.partition(".")[0] == package for module in tuple(_modules)):
        return False
    # Libraries generate code, whose file has a name such as `<string>`.
    return is_in_site_packages or path.startswith("<") or _is_installed(path)


@functools.lru_cache(1024)
def _is_installed(path: str) -> bool:
    """Whether pip has put the file into some other folder, as `pip install --target` does."""
    folders = (os.path.abspath(folder) + os.sep for folder in sys.path)
    path = os.path.abspath(path)
    return any(path.removeprefix(folder) in _installed_files(folder) for folder in folders if path.startswith(folder))


@functools.cache
def _installed_files(folder: str) -> frozenset[str]:
    files: set[str] = set()
    for record in glob.glob("*.dist-info/RECORD", root_dir=folder):
        with contextlib.suppress(OSError), open(folder + record, encoding="utf-8", errors="replace") as lines:
            files.update(line.partition(",")[0] for line in lines)
    return frozenset(files)
