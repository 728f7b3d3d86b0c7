"""Inject faults and load, and measure what clients see."""
