"""Verify a data page as PostgreSQL does (src/include/storage/checksum_impl.h, and PageIsVerified in bufpage.c).

pg_checksums needs a stopped server, and reading a damaged page through SQL would count as another failure.
"""

import struct
from functools import reduce
from operator import xor

PAGE_SIZE = 8192
_CHECKSUM_OFFSET = 8
_FNV_PRIME = 16777619
_INITIAL_SUMS = (
    *(0x5B1F36E9, 0xB8525960, 0x02AB50AA, 0x1DE66D2A, 0x79FF467A, 0x9BB9F8A3, 0x217E7CD2, 0x83E13D2C),
    *(0xF8D4474F, 0xE39EB970, 0x42C6AE16, 0x993216FA, 0x7B093B5D, 0x98DAFF3C, 0xF718902A, 0x0B1C9CDB),
    *(0xE58F764B, 0x187636BC, 0x5D7B3BB1, 0xE73DE7DE, 0x92BEC979, 0xCCA6C0B2, 0x304A0979, 0x85AA43D4),
    *(0x783125BB, 0x6CA8EAA2, 0xE407EAC6, 0x4B5CFC3E, 0x9FBF8C76, 0x15CA20BE, 0xF2CA9FD3, 0x959BD756),
)


def is_valid_page(page: bytes, block: int) -> bool:
    """`block` is its number within the relation. A cluster without data checksums stores 0 as the checksum."""
    checksum, _flags, lower, upper, special = struct.unpack_from("<5H", page, _CHECKSUM_OFFSET)
    if upper == 0:
        return not any(page)
    has_valid_header = lower <= upper <= special <= PAGE_SIZE
    return has_valid_header and checksum in (0, _compute_checksum(page, block))


def _compute_checksum(page: bytes, block: int) -> int:
    without_checksum = page[:_CHECKSUM_OFFSET] + bytes(2) + page[_CHECKSUM_OFFSET + 2 :]
    row = struct.Struct(f"<{len(_INITIAL_SUMS)}I")
    final_rows = bytes(2 * row.size)
    sums = list(_INITIAL_SUMS)
    for words in row.iter_unpack(without_checksum + final_rows):
        mixed = map(xor, sums, words, strict=True)
        sums = [((each * _FNV_PRIME) ^ (each >> 17)) & 0xFFFFFFFF for each in mixed]
    return reduce(xor, sums, block) % 65535 + 1
