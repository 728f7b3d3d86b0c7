"""A `Secret` cannot be printed or stored by accident."""

import pickle

import pytest

from kbpg.common.secret import MASK, Secret


@pytest.mark.parametrize("template", ["{}", "{!s}", "{!r}", "{:>20}"])
def test_formatting_masks_the_value(template):
    text = template.format(Secret("hunter2"))
    assert MASK in text
    assert "hunter2" not in text


def test_pickling_is_refused():
    with pytest.raises(TypeError, match="cannot be pickled"):
        pickle.dumps({"password": Secret("hunter2")})
