"""The replies that arrive: matching them with requests, parsing and checking them."""
