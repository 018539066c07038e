"""Standing sites whose services and scripts are forks, which saves the seconds of their imports."""

import sys

import psutil

from tests.preloaded import PRODUCT, forking
from tests.studies import forking_service
from tests.studies.scripts.kit import ScriptSites


class ForkedSites(ScriptSites):
    """Only on Linux do they differ from `ScriptSites`."""

    libraries = PRODUCT

    def program(self, name):
        return [sys.executable, "-m", forking_service.__name__] if sys.platform == "linux" else super().program(name)

    def start(self, name):
        with forking(*self.libraries):
            super().start(name)

    def kill_script(self, name):
        if sys.platform != "linux":
            super().kill_script(name)
            return
        children = psutil.Process(self.running[name].pid).children()
        [script] = [child for child in children if child.name() == forking_service.TRAINING]
        script.kill()
