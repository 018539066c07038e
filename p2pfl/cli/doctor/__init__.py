"""`p2pfl doctor`: tests the links between hosts and explains what is wrong."""
