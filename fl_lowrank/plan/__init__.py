"""Decides how each array is sent, and why.

==============  ===============================================================
module          purpose
==============  ===============================================================
`rules`         the ordered table of all rules; start here
`facts`         what the rules may know about an array
`values`        tests of the values of one array
`small_arrays`  which arrays cost little if they are exact
`guarantees`    the entries of a compressed array that must be corrected
`relations`     tests that compare small samples of several arrays
`alignment`     which received array each array of a returned list stands for
`findings`      what earlier rounds have shown about an array, and when that expires
`uplink`        gathers the facts about a client's reply
`downlink`      gathers the facts about a global model
`costs`         the bytes of each array in a message, for the ledger
==============  ===============================================================
"""
