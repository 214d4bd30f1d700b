"""Compiles every kernel that encoding and decoding launch, without any GPU. Its arguments are like `90 float32`."""

import sys

import torch
import triton
from triton.backends.compiler import GPUTarget
from triton.compiler import ASTSource
from triton.runtime.jit import JITFunction, mangle_type

from pushreduce.compression.factored import layout
from pushreduce.compression.factored.launches import KernelCodec

SHARED_BYTES = 64 << 10
"""The shared memory of a block on sm_75, which has the least."""


def compile_instead(kernel, *arguments, grid, warmup, **options):
    signature = {
        parameter.name: parameter.annotation_type or mangle_type(value)
        for parameter, value in zip(kernel.params, arguments, strict=True)
    }
    aligned = {
        (place,): [["tt.divisibility", 16]] for place, each in enumerate(arguments) if torch.is_tensor(each)
    }
    target = GPUTarget("cuda", int(sys.argv[1]), 32)
    compiled = triton.compile(ASTSource(kernel, signature, attrs=aligned), target, options)
    assert compiled.asm["cubin"]
    assert compiled.metadata.shared <= SHARED_BYTES, (kernel.__name__, compiled.metadata.shared)
    print(kernel.__name__, flush=True)


JITFunction.run = compile_instead
bucket = torch.zeros(64 * 64, dtype=getattr(torch, sys.argv[2]))
codec = KernelCodec([layout.Matrix(0, 64, 64, is_turned=False)], 4, bucket.device)
message = torch.empty(codec.num_bytes, dtype=torch.uint8)
codec.encode(bucket, bucket.float(), message)
codec.decode(message[None], 0.5, bucket)
