"""Removes the parts of an output that differ between two runs on Docker: names, ports, IDs and the order of lines."""

import json
import re
import zlib
from pathlib import Path

from .case import HOST_PATH, PORT_COUNT

# The fixed ports are below the ranges from which Docker and the cluster choose ports.
FIRST_PORT = 21000
PORT_BLOCKS = 1000
GENERATED = "GENERATED"
MAX_COMPARED_LINES = 1000


class Placeholders:
    """The values of `PROJECT`, `HOST_PATH` and `PORTn` in one run."""

    def __init__(self, project: str, number: int, directory: Path) -> None:
        self.project = project
        self.host_path = directory / f"srv{number}x"
        first_port = FIRST_PORT + number % PORT_BLOCKS * PORT_COUNT
        self.ports = {f"PORT{index + 1}": str(first_port + index) for index in range(PORT_COUNT)}

    def expand(self, text: str) -> str:
        text = text.replace(HOST_PATH, str(self.host_path))
        return re.sub(r"PORT\d", lambda match: self.ports[match[0]], text).replace("PROJECT", self.project)

    def restore(self, text: str) -> str:
        """A port keeps the syntax of a number in JSON: the first port becomes 1, the second 2, and so on."""
        for index, port in enumerate(self.ports.values(), 1):
            text = re.sub(rf"(?<=:)( ?){port}\b", rf"\g<1>{index}", text)
        return text.replace(str(self.host_path), HOST_PATH).replace(self.project, "PROJECT")


def port_name(number):
    return f"PORT{number}" if number <= PORT_COUNT else GENERATED


def container_name(text):
    return re.sub(r"-run-[0-9a-z]+", "-run-ID", text)


def variable(line, host_names):
    name, _, value = line.partition("=")
    return f"HOSTNAME={GENERATED}" if name == "HOSTNAME" and value not in host_names else line


def comparable_stdout(verb, command, stdout, host_names):
    """Returns the lines that a script would read, or None if the command prints only progress."""
    lines, words = container_name(stdout).splitlines(), command.split()
    match verb:
        case "run" if "-d" in words:
            return [_without_id(line) for line in lines]
        case "run" if len(lines) > MAX_COMPARED_LINES:
            return [f"{len(lines)} lines with the checksum {zlib.crc32(stdout.encode())}"]
        case "run" | "exec":
            return [variable(line, host_names) for line in lines]
        case "docker ps":
            return sorted(lines)
        case _ if verb == "shell" or verb.startswith("docker "):
            return [_without_id(variable(line, host_names)) for line in lines]
        case "ps":
            return sorted(_without_id(line) if "-q" in words else line for line in lines)
        case "logs" if "--no-log-prefix" in words:
            return sorted(lines)
        case "logs":
            # The padding depends on the order in which Compose finds the containers.
            lines = [re.sub(r" +\| ", " | ", line, count=1) for line in lines]
            return sorted(lines, key=lambda line: line.partition(" | ")[0])
        case "ls" if "json" in words:
            return _project_status(stdout)
        case "ls":
            return [line for line in lines if "PROJECT" in line]
        case "port":
            return [re.sub(r"(?<=:)\d+$", lambda match: port_name(int(match[0])), line) for line in lines]
    return None


def _without_id(line):
    return re.sub(r"^[0-9a-z]{12,}$", "ID", line)


def _project_status(stdout):
    try:
        return [project["Status"] for project in json.loads(stdout) if project["Name"] == "PROJECT"]
    except (ValueError, KeyError, TypeError):
        return ["invalid JSON", stdout]
