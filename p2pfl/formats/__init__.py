"""The stored formats of earlier releases. No code outside this folder knows of them; `door.py` is the way in."""
