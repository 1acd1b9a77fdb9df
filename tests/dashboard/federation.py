"""A coordinator, three workers and a reverse proxy, all real processes on loopback."""

import json
import os
import socket
import subprocess
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

PUBLIC_HOST = "fl.example.test"
#: A class name that would run a script if a page did not escape it.
MARKUP = "<script>alert(1)</script>"

NGINX = """
daemon off; master_process off; pid nginx.pid; events {{}}
http {{
  access_log off;
  # As root, nginx gives these folders to another user.
  client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
  proxy_buffering off;
  server {{
    listen 127.0.0.1:{port};
    location /default/ {{ proxy_pass {upstream}/; }}
    location /stripped/twice/ {{ proxy_pass {upstream}/; proxy_set_header Host $http_host; }}
    location /kept {{ proxy_pass {upstream}; proxy_set_header Host $host; }}
  }}
}}
"""


def wait_until(description: str, condition: Callable[[], object]) -> None:
    """Poll `condition` until it is true. An `OSError` counts as false."""
    deadline = time.monotonic() + 120
    while time.monotonic() < deadline:
        try:
            if condition():
                return
        except OSError:
            pass
        time.sleep(0.2)
    raise TimeoutError(f"timed out waiting for {description}")


class Federation:
    """Starts the processes in `folder`, and stops them in `close`."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.binary = os.environ["STARLING_BINARY"]
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("STARLING_")}
        self.processes: list[subprocess.Popen[bytes]] = []
        self.url = ""
        self.proxy_port = 0

    def start(self) -> None:
        """Start all processes. The site `south` does not allow its scores to be shown."""
        self._write(
            "coordinator.toml",
            'listen = "127.0.0.1:0"\nplaintext = true\ndata_dir = "data"\n'
            '[data.digits]\nkind = "digits"\ntrain = 10\ntest = 10\n'
            f'[page]\nlisten = "127.0.0.1:0"\npublic_url = "http://{PUBLIC_HOST}/kept/"\n',
        )
        files = ["--address-file", "grpc", "--page-address-file", "page"]
        self._spawn("coordinator", self.binary, "coordinator", "--config", "coordinator.toml", *files)
        wait_until("the coordinator", lambda: self._read("grpc") and self._read("page"))
        self.url = f"http://{self._read('page')}"
        self.environment["STARLING_COORDINATOR"] = f"http://{self._read('grpc')}"
        for seed, site in enumerate(["east", "north", "south"]):
            self._start_worker(site, seed)
        with socket.create_server(("127.0.0.1", 0)) as probe:
            self.proxy_port = probe.getsockname()[1]
        self._write("nginx.conf", NGINX.format(port=self.proxy_port, upstream=self.url))
        self._spawn("nginx", "nginx", "-p", str(self.folder), "-c", "nginx.conf", "-e", "stderr")
        wait_until("the proxy", self._proxy_is_listening)
        wait_until("the workers", lambda: self.json("workers.json")["connected"] == 3)

    def _start_worker(self, site: str, seed: int) -> None:
        classes = ["healthy", "pneumonia", MARKUP]
        rows = [
            f"{row % 3 + (row * 37 + seed * 11) % 101 / (60 + 30 * seed):.2f},"
            f"{(row * 53 + seed) % 89 / 9:.2f},{classes[row % 3]}"
            for row in range(400 - 55 * seed)
        ]
        self._write(f"{site}.csv", "\n".join(["crp,age,diagnosis", *rows]))
        # `south` has fewer digits than its policy requires, so it declines every run on them.
        self._write(
            f"{site}.toml",
            f'name = "{site}"\ncoordinator = "{self.environment["STARLING_COORDINATOR"]}"\nstate_dir = "{site}"\n'
            f"threads = 1\ntells_scores = {json.dumps(site != 'south')}\n"
            f'[data.ward]\nkind = "table"\npath = "{site}.csv"\n'
            f'[data.digits]\nkind = "digits"\ntrain = {3 if site == "south" else 100}\ntest = 10\n'
            '[policy]\nruns = "all"\nmin_records = 5\n',
        )
        self._spawn(site, self.binary, "worker", "--config", f"{site}.toml")

    def _proxy_is_listening(self) -> bool:
        with socket.create_connection(("127.0.0.1", self.proxy_port)):
            return True

    def _write(self, name: str, text: str) -> None:
        (self.folder / name).write_text(text)

    def _read(self, name: str) -> str:
        return (self.folder / name).read_text().strip()

    def _spawn(self, name: str, *command: str) -> None:
        with (self.folder / f"{name}.log").open("w") as log:
            process = subprocess.Popen(command, cwd=self.folder, env=self.environment, stdout=log, stderr=log)
        self.processes.append(process)

    def command(self, *arguments: str) -> str:
        """Run `starling` with these arguments and return its output."""
        result = subprocess.run(
            [self.binary, *arguments], cwd=self.folder, env=self.environment, capture_output=True, timeout=120
        )
        assert result.returncode == 0, result.stderr.decode()
        return result.stdout.decode()

    def submit(self, run_file: str, *flags: str) -> str:
        """Submit a run and return its id."""
        self._write("run.toml", run_file)
        self.command("run", "submit", "run.toml", *flags)
        return str(self.json("runs.json")["runs"][0]["id"])

    def json(self, path: str) -> Any:
        """Fetch a JSON page of the dashboard."""
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"{self.url}/{path}") as response:
            return json.load(response)

    def wait_for(self, run: str, condition: Callable[[Any], object]) -> None:
        """Wait until the dashboard's JSON for `run` meets the condition."""
        wait_until(f"the run {run}", lambda: condition(self.json(f"runs/{run}.json")))

    def close(self) -> None:
        """Stop all processes."""
        for process in self.processes:
            process.kill()
            process.wait()
