"""The compared libraries: how each one waits, its version, and how its worker is built and started."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

HERE = Path(__file__).parent
BUILD = Path(os.environ["BUILD"])
RELAY = f"{BUILD}/rust/target/release/relay"


class Language(NamedTuple):
    manifest: str  # the file that has the versions of the libraries
    tools: dict[str, str]  # what to install for each program that the build needs
    build: list[str]  # commands, which run in a copy of the language's folder, to keep their output out of the sources
    worker: list[str]


# BUILD is a folder in cargo's target folder. `cargo xtask` has already installed Python's packages.
LANGUAGES = {
    "Rust": Language(
        "rust/Cargo.toml",
        {},
        [f"cargo build --release --target-dir target --manifest-path {HERE}/rust/Cargo.toml"],
        [f"{BUILD}/rust/target/release/peers"],
    ),
    "Go": Language("go/go.mod", {"go": "Go 1.27"}, ["go build -mod=mod -o worker ."], [f"{BUILD}/go/worker"]),
    "Java": Language(
        "java/pom.xml",
        {"javac": "JDK 25", "mvn": "Maven 3.10"},
        ["mvn -q -B dependency:copy-dependencies -DoutputDirectory=lib", "javac --release 25 -cp lib/* Peers.java"],
        ["java", "-cp", f"{BUILD}/java:{BUILD}/java/lib/*", "Peers"],
    ),
    "Node": Language(
        "node/package.json",
        {"node": "Node.js 26", "npm": "npm"},
        ["npm install --silent --no-audit --no-fund"],
        ["node", f"{BUILD}/node/peers.js"],
    ),
    "Python": Language("requirements.txt", {}, [], [sys.executable, f"{BUILD}/python/peers.py"]),
}


class Library(NamedTuple):
    language: str
    package: str  # its name in the manifest
    waits: str


LIBRARIES = {
    "tenure": Library("Rust", "", "Queue and notification"),
    "rslock": Library("Rust", "rslock", "Polls after 0 to 200 ms"),
    "redsync": Library("Go", "redsync", "Polls after 50 to 250 ms"),
    "redislock": Library("Go", "redislock", "Doesn't wait"),
    "rueidislock": Library("Go", "rueidis", "Notification"),
    "Redisson": Library("Java", "redisson", "Notification"),
    "redlock": Library("Node", "redlock", "Polls after 200 to 300 ms"),
    "redis-py": Library("Python", "redis", "Polls every 100 ms"),
    "tenure-python": Library("Python", "", "Queue and notification"),
    "python-redis-lock": Library("Python", "python-redis-lock", "Notification"),
    "pottery": Library("Python", "pottery", "Polls after 0 to 200 ms"),
    "bare": Library("Rust", "redis", "Doesn't wait"),
}


# These variants call tenure in other ways, with a new name for each lock. Each has a row of its own.
FORMS = {"run": "tenure, `run`", "dropped": "tenure, dropped guard"}


class Peer(NamedTuple):
    """A library with its settings."""

    library: str
    variant: str = ""  # the page shows only the best variant of a row
    poll_ms: int = 0  # with 0, the library waits as it does by default
    ttl_ms: int = 0  # with 0, the lock has the benchmark's usual TTL

    @property
    def row(self) -> str:
        """Its name on the page, which its variants share."""
        if self.variant in FORMS:
            return FORMS[self.variant]
        if self.ttl_ms:
            return f"{self.library}, {self.ttl_ms / 1e3:g} s TTL"
        return f"{self.library}, polling at {self.poll_ms} ms" if self.poll_ms else self.library

    def __str__(self) -> str:
        return f"{self.row} ({self.variant})" if self.variant and self.variant not in FORMS else self.row


def version(name: str) -> str:
    library = LIBRARIES[name]
    if not library.package:
        return re.findall(r'version = "(.*)"', (HERE / "../../../Cargo.toml").read_text())[0]
    manifest = (HERE / LANGUAGES[library.language].manifest).read_text()
    number = re.findall(rf"\b{library.package}\b.*?(\d+\.\d[.\d]*)", manifest, re.DOTALL)[0]
    if library.language == "Java":
        vendor, release, *_ = subprocess.check_output(["java", "--version"], text=True).split()
        return f"{number} on {vendor} {release}"
    return f"redis-rs {number}" if name == "bare" else number


def build(names: set[str]) -> None:
    """Builds the workers of these libraries. Exits if a program is missing."""
    languages = {LIBRARIES[name].language for name in names}
    tools = {"redis-server": "redis-server"}
    for language in languages:
        tools |= LANGUAGES[language].tools
    missing = {tool: package for tool, package in tools.items() if not shutil.which(tool)}
    if missing:
        sys.exit(
            f"The benchmark needs {', '.join(missing)}. Install {', '.join(missing.values())}.\n"
            "Or name only libraries that do not need them, for example: --peers bare,rslock"
        )
    for language in languages:
        folder = BUILD / language.lower()
        shutil.copytree(HERE / language.lower(), folder, dirs_exist_ok=True)
        for command in LANGUAGES[language].build:
            print("$", command, flush=True)
            subprocess.run(command.split(), cwd=folder, check=True)
    if "tenure-python" in names:
        # The worker imports it from its own folder.
        install = [sys.executable, "-m", "pip", "install", "--quiet", "--upgrade", "--target", f"{BUILD}/python"]
        print("$ pip install ./tenure-python", flush=True)
        subprocess.run([*install, HERE / "../../../tenure-python"], check=True)
