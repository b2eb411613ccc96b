"""Changes and reads API keys, secrets and single sign-on."""
