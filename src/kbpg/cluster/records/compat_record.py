"""The record of applied inventories: kbpg 0.4 redacted less."""

from kbpg.cluster.records.applied import AppliedRecord
from kbpg.cluster.records.snapshot import COMMENT, COMMENTED_VARIABLE, Settings, may_be_secret, take_snapshot


def redact_revisions(record: AppliedRecord) -> None:
    """Redact the build arguments that kbpg 0.4 recorded in plain text."""
    for index, each in enumerate(record.revisions):
        if _may_expose_secret(each.text, each.settings) and each.is_yaml:
            clean = take_snapshot(each.text, record.fingerprint, each.shared_text)
            update = {
                "text": clean.text,
                "shared_text": clean.shared_text,
                "settings": dict(clean.settings),
            }
            record.revisions[index] = each.model_copy(update=update)


def _may_expose_secret(text: str, settings: Settings) -> bool:
    args = {key.rpartition(".")[2]: value for key, value in settings.items() if key.startswith("build.args.")}
    if any(may_be_secret(("build", "args", name), value) for name, value in args.items()):
        return True
    return any(COMMENTED_VARIABLE.match(comment) for comment in COMMENT.findall(text))
