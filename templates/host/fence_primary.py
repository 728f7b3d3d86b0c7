# Runs in a replica's Patroni container: asks the primary's Patroni, whose address is the argument, to fence itself.
import sys

from patroni.config import Config
from patroni.request import PatroniRequest

config = Config("/etc/patroni")
scheme = "https" if "certfile" in config["restapi"] else "http"
response = PatroniRequest(config).request(
    "POST", f"{scheme}://{sys.argv[1]}/fence", {}, timeout=6, retries=False
)
sys.exit(response.status != 200)
