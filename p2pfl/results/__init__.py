"""What is done with a stored run of any kind: its model is loaded, applied or exported, and a report is written."""
