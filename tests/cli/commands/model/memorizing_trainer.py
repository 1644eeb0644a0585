"""The built-in trainer's process, reading the same four batches over and over so that its held-out loss rises."""

from gossamer.node.trainer.main import main
from gossamer.training.inner.tasks import TextTask

if __name__ == "__main__":
    batch = TextTask.batch
    TextTask.batch = lambda task, number: batch(task, number % 4)
    main()
