"""Splits micro-batches by rows for any trainer, so that more hosts can compute a step.

Whole micro-batches give one machine's gradient with any loss. Row slices give it only if the loss treats each row by
itself, and if each slice is weighted by its share of what the loss is a mean over. An equivalence check tests this by
computing one micro-batch both ways.

| Module | Subject |
| --- | --- |
| `policy` | When micro-batches are split, and when they stay whole |
| `rows` | The rows of a micro-batch, and what can be counted in them |
| `split` | The weights of a slice's gradient and of the values that it logs |
| `equivalence_check` | The comparison of a micro-batch with its slices |
| `loss_form` | Notices that a loop's loss has gained a term, which then needs a check |
| `logged_values` | Merges what the ranks' passes have logged into the values of one machine |
| `side_effects` | What passes do besides adding up gradients, which several hosts cannot repeat exactly |
| `saved_state` | Finds and undoes the changes that a pass makes to buffers and attributes |
"""
