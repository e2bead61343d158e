"""The parts of `synchronize()`. bridges/torch/README.md defines their terms, and follows a step through them.

Each field has one writer: its own class. Other classes may read a public field, and call a method to change
it. tests/source/writers_test.py checks that.
"""
