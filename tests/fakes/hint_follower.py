"""An operator who knows nothing but what kbpg prints."""

import re

from tests.fakes.command_line import root_command

OPTION = re.compile(r"(?:with|use|hosts:) (--(?:host|without) \S+|--[a-z-]+)")
COMMAND = re.compile(r"\bkbpg( -i \S+)?((?: [a-z][a-z-]*)+)((?: \d+| --(?:host|to|without) [\w-]+| --yes)*)")
ADVICE = re.compile(r"(?:hint|fix|next): .*")
MAX_COMMANDS = 60


class DeadEnd(AssertionError):
    """Every hint leads back to a command that has failed in the same state."""


def commands_in(output):
    """Yield the commands in the hints, without the prose that follows them."""
    for inventory, words, options in COMMAND.findall("\n".join(ADVICE.findall(output))):
        command = root_command()
        path = []
        for word in words.split():
            if word not in getattr(command, "commands", ()):
                break
            command = command.commands[word]
            path.append(word)
        if path:
            yield f"kbpg{inventory} {' '.join(path)}{options}"


class HintFollower:
    """`by_hand` has the actions other than commands, by the text that suggests them. They are the last resort."""

    def __init__(self, cluster, by_hand):
        self._cluster = cluster
        self._by_hand = by_hand
        self._failed = set()
        self._next_steps = set()
        self.transcript = []

    def achieve(self, command):
        self._failed.clear()
        if not self._attempt(command):
            raise DeadEnd("\n".join(self.transcript))

    def _attempt(self, command):
        """Repeat the command for as long as its hints change something. Return whether it has succeeded."""
        while (attempt := (command, self._cluster.fingerprint())) not in self._failed:
            code, output = self._cluster.run(command)
            self.transcript.append(f"$ {command}\n{output}")
            assert len(self.transcript) < MAX_COMMANDS, "\n".join(self.transcript)
            if code == 0:
                self._take_next_steps(output)
                return True
            self._failed.add(attempt)
            options = [each for each in OPTION.findall(output) if each not in command]
            if any(self._attempt(f"{command} {each}") for each in options):
                return True
            had_fault = self._cluster.remedy
            self._follow_until_progress(output)
            if had_fault and command.startswith(had_fault) and not self._cluster.remedy:
                return True  # another command has made this repair unnecessary
        return False

    def _take_next_steps(self, output):
        for command in commands_in("\n".join(re.findall("next: .*", output))):
            if command not in self._next_steps:
                self._next_steps.add(command)
                self._attempt(command)

    def _follow_until_progress(self, output):
        before = self._cluster.fingerprint()
        for command in commands_in(output):
            self._attempt(command)
            if self._cluster.fingerprint() != before:
                return
        for text, action in self._by_hand.items():
            if text in output:
                self.transcript.append(f"# by hand: {text}")
                action()
                return
