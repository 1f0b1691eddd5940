"""Spells any text so that pdfLaTeX prints it, without further packages."""

# ruff: noqa: RUF001

import unicodedata

_TEXT = {character: rf"\{character}" for character in "&%$#_{}"} | {
    "\\": r"\textbackslash{}",
    "~": r"\textasciitilde{}",
    "^": r"\textasciicircum{}",
    "<": r"\textless{}",
    ">": r"\textgreater{}",
    "|": r"\textbar{}",
    '"': r"\texttt{\char34}",
    "`": r"\textasciigrave{}",
    "'": r"\textquotesingle{}",
    # Braces prevent ligatures, and keep these from the preceding \\.
    **{character: f"{{{character}}}" for character in "-*["},
}
_COMMANDS = {
    "αβγδεζηθικλμ": "alpha beta gamma delta varepsilon zeta eta theta iota kappa "
    "lambda mu",
    "νξπρςστυφχψω": "nu xi pi rho varsigma sigma tau upsilon varphi chi psi omega",
    "ΓΔΘΛΞΠΣΥΦΨΩ": "Gamma Delta Theta Lambda Xi Pi Sigma Upsilon Phi Psi Omega",
    "ϵϑϕℓ∂∇∞√∑∏∆": "epsilon vartheta phi ell partial nabla infty surd sum prod Delta",
    "≤≥≠≈∼≃≡≪≫∝∈⊂": "leq geq neq approx sim simeq equiv ll gg propto in subset",
    "±∓⋅∘∗⊗⊕⊤‖′": "pm mp cdot circ ast otimes oplus top Vert prime",
    "←→↑↓↔⇒★⋆": "leftarrow rightarrow uparrow downarrow leftrightarrow Rightarrow "
    "star star",
}
_MATH = {
    character: rf"$\{name}$"
    for characters, names in _COMMANDS.items()
    for character, name in zip(characters, names.split(), strict=True)
}
_LOOKALIKES = dict(zip("ΑΒΕΖΗΙΚΜΝΟΡΤΧο", "ABEZHIKMNOPTXo", strict=True)) | {"−": "$-$"}
_SPELLINGS = _TEXT | _MATH | _LOOKALIKES
#: What pdfLaTeX reads as it is, besides ASCII.
_KNOWN = "ßæÆœŒøØłŁı¡¿§¶©®°·×÷£¥€–—‘’“”†‡•…‰"
#: Combining accents, and their commands.
_MARKS = "\u0300\u0301\u0302\u0303\u0304\u0306\u0307\u0308\u030a\u030b\u030c\u0327"
_ACCENTS = dict(zip(_MARKS, "`'^~=u.\"rHvc", strict=True))
_SCRIPTS = {"<super>": r"\textsuperscript", "<sub>": r"\textsubscript"}


def escape_latex(text: str) -> str:
    """Return a text as one line; a character that the fonts lack becomes its code."""
    return "".join(map(_spell, unicodedata.normalize("NFC", " ".join(text.split()))))


def _spell(character: str) -> str:
    if character in _SPELLINGS:
        return _SPELLINGS[character]
    if character in _KNOWN or (character.isascii() and character.isprintable()):
        return character
    match unicodedata.decomposition(character).split():
        case [tag, *codes] if tag.startswith("<"):  # a variant, such as ² or ﬁ
            plain = "".join(_spell(chr(int(code, 16))) for code in codes)
            return f"{_SCRIPTS[tag]}{{{plain}}}" if tag in _SCRIPTS else plain
        case [base, mark] if accent := _ACCENTS.get(chr(int(mark, 16))):
            letter = _spell(chr(int(base, 16)))
            return rf"\{accent}{{{letter}}}" if letter.isalpha() else letter
    return rf"\texttt{{U+{ord(character):04X}}}"
