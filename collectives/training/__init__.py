"""What a training loop needs besides the exchanges, without knowledge of any framework."""
