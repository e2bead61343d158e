"""The backend of torch.distributed: its start, its operators, and small collectives."""
