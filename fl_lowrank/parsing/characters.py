"""Normalization of typographic characters, as pasted from documents, to ASCII."""

import unicodedata

_QUOTES = "\"'`"
#: Written as code points, because they look like their ASCII counterparts.
_LOOK_ALIKES = {
    **dict.fromkeys("\u201c\u201d\u201e\u201f\u2033", '"'),
    **dict.fromkeys("\u2018\u2019\u201a\u201b\u2032\u00b4", "'"),
    **dict.fromkeys("\u2028\u2029", "\n"),
    "\u2212": "-",  # the minus sign, which Unicode does not class as a dash
}
#: Full-width forms of the ASCII characters, in ASCII order.
_WIDE = range(0xFF01, 0xFF5F)


def normalize_characters(text: str) -> str:
    """Replace Unicode look-alikes with their ASCII equivalents.

    This covers spaces, dashes, quotes, digits and full-width forms. Zero-width
    characters, such as a byte-order mark, are removed.
    """
    return text if text.isascii() else "".join(map(_normalize_character, text))


def unquoted(text: str) -> str:
    """Strip whitespace and any quotes that enclose the entire string."""
    text = text.strip()
    while (
        len(text) > 1
        and text[0] == text[-1]
        and text[0] in _QUOTES
        and text[0] not in text[1:-1]
    ):
        text = text[1:-1].strip()
    return text


def _normalize_character(character: str) -> str:
    if character.isascii():
        return character
    if character in _LOOK_ALIKES:
        return _LOOK_ALIKES[character]
    if ord(character) in _WIDE:
        return chr(ord(character) - _WIDE.start + ord("!"))
    match unicodedata.category(character):
        case "Zs":
            return " "
        case "Cf":
            return ""
        case "Pd":
            return "-"
        case "Nd":
            return str(unicodedata.decimal(character))
    return character
