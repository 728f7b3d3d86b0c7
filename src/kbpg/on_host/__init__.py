"""The Python code that runs on the hosts. services/agent_zip.py packages each subpackage."""
