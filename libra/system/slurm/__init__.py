"""What both programs ask of Slurm: its commands, and the site's options. Steps of a run are the executor's."""
