"""The state that belongs to one site in a loop of rounds: `local=`."""
