"""Reading and writing of Hugging Face model folders."""
