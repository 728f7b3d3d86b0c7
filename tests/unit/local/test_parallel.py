"""Which parallel work is awaited and which is abandoned, and that one module starts all of it."""

import ast
import subprocess
import sys
import threading
from concurrent.futures import Future
from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest
from tests.fakes.waiting import HANG_TIMEOUT

from kbpg.common import parallel
from kbpg.common.parallel import join_tasks, parallel_map, run_in_background

SOURCE = Path(parallel.__file__).parents[1]
HOST_CODE = ("on_host", "templates")
"""A wheel has the templates inside the package."""
STARTERS = {"Thread", "Timer", "ThreadPool", "ThreadPoolExecutor", "ProcessPoolExecutor", "start_new_thread"}


def starts_threads(source):
    """Type annotations may name these classes."""
    if not any(name in source for name in STARTERS):
        return False
    used = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Call):
            used.append(ast.unparse(node.func))
        elif isinstance(node, ast.ClassDef):
            used += map(ast.unparse, node.bases)
        elif isinstance(node, ast.alias):
            used.append(node.name)
    return any(name.rpartition(".")[2] in STARTERS for name in used)


def test_only_one_module_starts_threads_on_the_controller():
    modules = (path.relative_to(SOURCE) for path in SOURCE.rglob("*.py"))
    on_controller = (path for path in modules if path.parts[0] not in HOST_CODE)
    found = [str(path) for path in on_controller if starts_threads((SOURCE / path).read_text())]
    assert found == ["common/parallel.py"]


def test_an_error_is_raised_only_after_all_other_items_have_run():
    finished = []

    def work(number):
        if number < 2:
            raise LookupError(number)
        threading.Event().wait(0.001)  # lets the caller see the error
        finished.append(number)

    with pytest.raises(LookupError, match="0"):
        parallel_map(work, range(20), limit=1)
    assert finished == list(range(2, 20))


def test_ctrl_c_cancels_queued_items(monkeypatch):
    queued = Future()
    pool = MagicMock()
    pool.__enter__().submit.return_value = queued
    monkeypatch.setattr(parallel, "awaited_pool", lambda workers: pool)
    monkeypatch.setattr(parallel, "wait", Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        parallel_map(str, [1])
    assert queued.cancelled()


@pytest.mark.external
def test_hung_background_work_does_not_prevent_the_exit():
    program = """
import threading
from kbpg.common.parallel import call_later, run_in_background
run_in_background(threading.Event().wait)
call_later(0, threading.Event().wait)
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=HANG_TIMEOUT)


def test_tasks_share_one_timeout(clock):
    tasks = [run_in_background(clock.block, seconds) for seconds in (9, 2, 9)]
    join_tasks(tasks, 5)
    assert [task.done() for task in tasks] == [False, True, False]
    assert clock.now == 5


@pytest.mark.parametrize("unattended", [False, True])
def test_only_unattended_work_reports_its_own_exception(unattended, monkeypatch):
    reported = []
    monkeypatch.setattr(threading, "excepthook", reported.append)
    task = run_in_background(int, "x", unattended=unattended)
    join_tasks([task])
    assert isinstance(task.exception(), ValueError)
    assert bool(reported) == unattended
