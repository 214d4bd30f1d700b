"""Builds Horovod for the PyTorch, Python and MPI of the running environment.

    edits         the changes to Horovod's source
    toolchain     finds MPI, the compiler, the GPU and the cache
    cuda_toolkit  finds CUDA's compiler, or assembles it from PyPI
    target        decides which wheel the environment needs
    wheel         compiles the wheel and caches it
    install       the steps of `pushreduce install-horovod`

These modules run before any dependency is installed, so they import only the standard library and torch.
"""
