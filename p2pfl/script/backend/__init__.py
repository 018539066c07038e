"""What both back ends of a script share: their interface, a script's calls and model, and the checks of both."""
