"""What all subjects share: errors, parameters, decoding, names, times and pages."""
