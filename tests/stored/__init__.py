"""The files that each release has stored, and the code that writes and resumes them; see README.md."""
