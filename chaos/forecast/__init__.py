"""Checks the accuracy of forecasts by simulating days and comparing them with the forecast."""
