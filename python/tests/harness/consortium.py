"""Five generated hospitals whose tables and machines differ as real ones do."""

import enum
import signal
import tempfile
import threading
import time
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import pandas as pd

from harness.processes import Processes
from harness.settings import Settings, is_analysis, merged
from harness.targets import Coordinator, Outcome, Peers, simulate

ROWS = {"university": 5000, "city": 1200, "overseas": 900, "screening": 150, "practice": 3}
EQUAL_ROWS = 200
DATA = "visits"
LABEL = "ill"
SLOW_SITE, FAILING_SITE = "screening", "city"


class Difference(enum.Enum):
    """A way in which sites differ."""

    SIZES = "the sites have from 3 to 5,000 rows"
    COLUMN_ORDER = "`city` lists its columns in reverse"
    CODES = "`city` codes `sex` as F and M, and the others as female and male"
    NUMERIC_CODES = "`overseas` codes `smoker` as 1 and 2, and the others as 0 and 1"
    UNITS = "`overseas` records `weight` in pounds, and no site states its unit"
    STATED_UNITS = "`overseas` records `weight` in pounds, and every cell states its unit"
    NO_POSITIVES = "no patient of `screening` is ill"
    REPEATED_PATIENTS = "`university` has six rows per patient"
    SLOW = "`screening` runs for a fifth of the time"
    FAILURE = "`city` is killed during the run and restarted"


class Consortium:
    """The sites' tables, and ways to run a run file on them. The file must name the data set `DATA`."""

    def __init__(self, folder: Path, program: Path, differences: Collection[Difference] = tuple(Difference)) -> None:
        self.folder, self.program, self.differences = folder, program, differences
        self._rows: dict[str, dict[str, pd.DataFrame]] = {"train": {}, "test": {}}
        rng = np.random.default_rng(0)
        for site, rows in ROWS.items():
            count = rows if Difference.SIZES in differences else EQUAL_ROWS
            for split, size in ("train", count), ("test", max(2, count // 5)):
                self._rows[split][site] = self._sample(site, split, size, rng)
                self.table(site, split).parent.mkdir(parents=True, exist_ok=True)
                self._as_recorded(site, self._rows[split][site]).to_csv(self.table(site, split), index=False)

    def _sample(self, site: str, split: str, count: int, rng: np.random.Generator) -> pd.DataFrame:
        visits = 6 if site == "university" and Difference.REPEATED_PATIENTS in self.differences else 1
        patient = np.arange(count) // visits
        # Case mix and risk depend on the site, so that omitting or misweighting one changes the answer.
        shift = list(ROWS).index(site) - 2
        age = rng.normal(55 + 2 * shift, 14, count).round()[patient]
        male, smoker = rng.integers(2, size=(2, count))[:, patient]
        weight = rng.normal(78, 12, count).round(1)
        risk = (age - 55) / 14 + (weight - 78) / 12 + 1.5 * male + smoker + 0.4 * shift - 1.5
        can_be_ill = site != "screening" or Difference.NO_POSITIVES not in self.differences
        columns = {"patient": [f"{site}-{split}-{number}" for number in patient], "age": age, "weight": weight}
        columns |= {"sex": np.where(male, "male", "female"), "smoker": smoker}
        return pd.DataFrame({**columns, LABEL: np.where((rng.logistic(size=count) < risk) & can_be_ill, "yes", "no")})

    def _as_recorded(self, site: str, truth: pd.DataFrame) -> pd.DataFrame:
        rows, differences = truth.copy(), set(self.differences)
        if site == "overseas" and Difference.NUMERIC_CODES in differences:
            rows["smoker"] += 1
        if site == "overseas" and {Difference.UNITS, Difference.STATED_UNITS} & differences:
            rows["weight"] = (rows["weight"] / 0.45359237).round(1)
        if Difference.STATED_UNITS in differences:
            rows["weight"] = rows["weight"].astype(str) + (" lb" if site == "overseas" else " kg")
        if site == "city" and Difference.CODES in differences:
            rows["sex"] = rows["sex"].map({"female": "F", "male": "M"})
        return rows.iloc[:, ::-1] if site == "city" and Difference.COLUMN_ORDER in differences else rows

    def table(self, site: str, split: str = "train") -> Path:
        """Returns the path of a site's `train` or `test` table."""
        return self.folder / DATA / split / f"{site}.csv"

    def pooled(self, split: str = "train", without: Collection[str] = ()) -> pd.DataFrame:
        """Returns the sites' rows in common codes and units."""
        return pd.concat([rows for site, rows in self._rows[split].items() if site not in without], ignore_index=True)

    def processes(self) -> Processes:
        """Returns a new group of processes with its own folder."""
        return Processes(Path(tempfile.mkdtemp(dir=self.folder)), self.program)

    def simulate(self, run: Settings, *flags: object) -> Outcome:
        """Simulates a run with one client per site. No simulated client fails."""
        if not is_analysis(run):
            run = merged(run, {"data.partition.kind": "natural"})
            if Difference.SLOW in self.differences and "topology" not in run:
                run["stragglers"] = {"fraction": 1 / len(ROWS), "slowdown": 5.0}
        data = self.folder / DATA / ("train" if is_analysis(run) else "")
        with self.processes() as processes:
            return simulate(processes, run, "--data", data, "--read", f"label={LABEL}", *flags)

    def deploy(
        self, run: Settings, *flags: object, config: Callable[[str], Settings] = lambda _: {}, relay: bool = False
    ) -> Outcome:
        """Runs with a process per site. `config` returns a site's further settings, and `flags` go to `run submit`."""
        with self.processes() as processes:
            common = {f"data.{DATA}": {"kind": "table", "label": LABEL}}
            if "secure" in run:
                common["secure"] = {"secret": processes.new_secret()}
            sites = {}
            for site in ROWS:
                paths = {f"data.{DATA}.path": self.table(site), f"data.{DATA}.test": self.table(site, "test")}
                sites[site] = merged(common, paths, config(site))
            if run.get("mode") == "decentralised":
                outcome = Peers(processes, sites).run(run, during=self._faults(processes))
            else:
                coordinator = Coordinator(processes, sites, relay=relay)
                with self._faults(processes):
                    outcome = coordinator.run(run, *flags)
            outcome.site_logs = {site: processes.log(site) for site in sites}
            return outcome

    @contextmanager
    def _faults(self, processes: Processes) -> Iterator[None]:
        is_over = threading.Event()

        def throttle(site: str, until: Callable[[], bool]) -> None:
            while not until():
                processes.send_signal(site, signal.SIGSTOP)
                time.sleep(0.04)
                processes.send_signal(site, signal.SIGCONT)
                time.sleep(0.01)

        def fail_once() -> None:
            # Throttling keeps a short run from ending before the kill.
            throttle(FAILING_SITE, lambda: is_over.is_set() or "round=1" in processes.log(FAILING_SITE))
            if not is_over.is_set():
                processes.restart(FAILING_SITE)

        faults = {Difference.SLOW: lambda: throttle(SLOW_SITE, is_over.is_set), Difference.FAILURE: fail_once}
        with ThreadPoolExecutor() as pool:
            running = [pool.submit(fault) for difference, fault in faults.items() if difference in self.differences]
            try:
                yield
            finally:
                is_over.set()
            for future in running:
                future.result()
