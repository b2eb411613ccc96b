"""How many workers each pool needs, and which of them leave."""
