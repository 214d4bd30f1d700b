"""Streaming Local SGD, which `--algorithm streaming` sets up. `--outer whitened` and `--low-memory` select it too.

| Module | Subject |
| --- | --- |
| `algorithm` | What a worker does with its weights, and what all do in a round |
| `fragment` | The arithmetic of a round |
| `whitening` | The part of the outer step that changes singular values |
| `fixed_rounds` | When each of those things happens among fixed workers. See `worker/membership` for changing ones |
| `own_pace` | What fixed workers tell each other if they take different numbers of steps |
"""
