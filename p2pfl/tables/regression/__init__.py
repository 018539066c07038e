"""The arithmetic and the results of regression and survival analysis. It needs only numpy."""
