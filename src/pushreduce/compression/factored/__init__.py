"""The format of a bucket of gradients in 8, 4, 3 or 2 bits.

A matrix X is sent as L R^T + S * Y. The thin factors L and R hold its leading directions in 8 bits, and take away much
of its norm. The scales S even out the rows and columns of what remains, because Adam moves a weight with small
gradients as far as any other. Y is rotated, which spreads its outliers, and then rounded.

| Module | Subject |
| --- | --- |
| `layout` | Cuts a bucket into matrices and vectors, and places their fields in the message |
| `definition` | Encodes and decodes in plain torch |
| `kernels` | The same in Triton, in a few launches for a whole bucket |
| `launches` | Gives the kernels their tables, and starts them |
| `codec` | Chooses between the definition and the kernels |
"""
