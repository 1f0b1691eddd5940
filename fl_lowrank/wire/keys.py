"""The keys that a mod needs before it has imported PyTorch."""

#: Key of the request's bytes in the message's ConfigRecord.
REQUEST_KEY = "fl-lowrank"
#: Key in a ConfigRecord of a reply: the reason why the client rejected the request.
REFUSAL_KEY = "refusal"
