"""Support for other people's training loops and trainers. Our own programs use none of it.

process, optimizer       what `import pushreduce` offers
collectives/             the collective calls of a script or a trainer, which must not disturb an algorithm
worker/                  what stands between a script and its algorithm, so that neither overrides the other
rendezvous               where the ranks of a trainer evaluate, save and end together
lightning, transformers  what those trainers need in particular
"""
