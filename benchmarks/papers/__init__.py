"""The experiments of scripts/reproduce: what they are, how they run, and how their results are
judged and shown."""
