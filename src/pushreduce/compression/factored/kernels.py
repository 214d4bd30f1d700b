"""The factored format in Triton. It is the twin of `definition.py`, which explains the arithmetic.

A bucket takes seven kernels to encode and one to decode, whatever its number of tensors. A table has a row for each
piece. Most kernels have a program for each tile of a piece, and look the piece up in `tiles`. The two that round the
thin factors have a program for each matrix.

The width and the number of senders are ordinary arguments, so that a change of either compiles nothing.
"""

from __future__ import annotations

import triton
import triton.language as tl

from pushreduce.compression.factored import definition, layout

TILE_ROWS = tl.constexpr(32)
BLOCK = tl.constexpr(layout.BLOCK)
GROUP = tl.constexpr(layout.GROUP)
RANK = tl.constexpr(layout.MAX_RANK)
PLAIN_BITS = tl.constexpr(layout.PLAIN_BITS)
LINES = tl.constexpr(256)
"""The number of a thin factor's rows that a program holds at a time."""
TINY = tl.constexpr(definition.TINY)
RIDGE = tl.constexpr(definition.RIDGE)
RANGE_OF_UNITS = tl.constexpr(definition.RANGE_OF_UNITS)
SCALE_SHIFT = tl.constexpr(definition.SCALE_SHIFT)
SCALE_BIAS = tl.constexpr(definition.SCALE_BIAS)
BELOW_STEP = tl.constexpr(definition.BELOW_STEP)
SKETCH_PERIOD = tl.constexpr(definition.SKETCH_PERIOD)

# The columns of the table. A vector has no rows. Its record begins at `UNITS`.
START, ROWS, COLUMNS, IS_TURNED, OWN_RANK, FIRST_TILE, FIRST_ROW, FIRST_COLUMN = map(tl.constexpr, range(8))
UNITS, STEPS, LEFT, RIGHT, SCALES, CODES, NUM_ENTRIES = map(tl.constexpr, range(8, 15))


# -- places ------------------------------------------------------------------------------------------------------------


@triton.jit
def _int(entry, column):
    return tl.load(entry + column).to(tl.int32)


@triton.jit
def _own_tile(table, tiles):
    """Returns the number of this program's piece, its row of the table, and the number of its tile in that piece."""
    piece = tl.load(tiles + tl.program_id(0))
    entry = table + NUM_ENTRIES * piece
    return piece, entry, tl.program_id(0) - _int(entry, FIRST_TILE)


@triton.jit
def _lines(entry, tile):
    """Returns the rows and the columns of a matrix's tile, and the number of its block in each row."""
    num_blocks = tl.cdiv(_int(entry, COLUMNS), BLOCK)
    block = tile % num_blocks
    return (
        tile // num_blocks * TILE_ROWS + tl.arange(0, TILE_ROWS),
        block * BLOCK + tl.arange(0, BLOCK),
        block,
    )


@triton.jit
def _is_aligned(entry):
    """Returns whether a matrix's rows are contiguous and aligned, so that a thread can move four values at once."""
    return (_int(entry, IS_TURNED) == 0) & ((_int(entry, START) | _int(entry, COLUMNS)) % 4 == 0)


@triton.jit
def _addresses(bucket, entry, rows, columns, is_aligned: tl.constexpr):
    """Returns the addresses of a tile's values, and which of them lie inside their matrix."""
    start, num_rows, num_columns = tl.load(entry + START), _int(entry, ROWS), _int(entry, COLUMNS)
    if is_aligned:  # The arithmetic shows the alignment to the compiler.
        start, num_columns = start // 4 * 4, num_columns // 4 * 4
        places = rows[:, None] * num_columns + columns[None, :]
    else:
        is_turned = _int(entry, IS_TURNED) != 0
        places = rows[:, None] * tl.where(is_turned, 1, num_columns)
        places += columns[None, :] * tl.where(is_turned, num_rows, 1)
    return bucket + start + places, (rows < num_rows)[:, None] & (columns < num_columns)[None, :]


@triton.jit
def _load(bucket, entry, rows, columns):
    if _is_aligned(entry):
        addresses, inside = _addresses(bucket, entry, rows, columns, True)
        values = tl.load(addresses, inside, 0.0).to(tl.float32)
    else:
        addresses, inside = _addresses(bucket, entry, rows, columns, False)
        values = tl.load(addresses, inside, 0.0).to(tl.float32)
    return values


@triton.jit
def _store(bucket, entry, rows, columns, values):
    if _is_aligned(entry):
        addresses, inside = _addresses(bucket, entry, rows, columns, True)
        tl.store(addresses, values, inside)
    else:
        addresses, inside = _addresses(bucket, entry, rows, columns, False)
        tl.store(addresses, values, inside)


@triton.jit
def _vector_places(entry, tile):
    places = tile * (TILE_ROWS * BLOCK) + tl.arange(0, TILE_ROWS * BLOCK)
    return places, places < _int(entry, COLUMNS)


@triton.jit
def _field(message, entry, column, dtype: tl.constexpr):
    return (message + tl.load(entry + column)).to(tl.pointer_type(dtype))


@triton.jit
def _thin(memory, entry, first, lines):
    """Returns the addresses of some rows of a thin factor [lines, RANK] in the scratch memory."""
    return memory + (tl.load(entry + first) + lines)[:, None] * RANK + tl.arange(0, RANK)[None, :]


@triton.jit
def _factor(message, entry, field, length, lines):
    """Returns the addresses of some rows of L or R in a message [lines, RANK], and which of them it has."""
    count, directions = _int(entry, length), tl.arange(0, RANK)
    addresses = _field(message, entry, field, tl.int8) + directions[None, :] * count + lines[:, None]
    return addresses, (lines < count)[:, None] & (directions < _int(entry, OWN_RANK))[None, :]


# -- arithmetic that several kernels share -----------------------------------------------------------------------------


@triton.jit
def _load_tile(entry, rows, columns, gradient, residual):
    """Returns a tile of the gradient with zeros for its holes, its residual, and which values are not finite."""
    own, carried = _load(gradient, entry, rows, columns), _load(residual, entry, rows, columns)
    is_finite = tl.abs(own) < float("inf")
    return tl.where(is_finite, own, 0.0), carried, ~is_finite


@triton.jit
def _inverse_norm(squares, piece):
    norm = tl.sqrt(tl.load(squares + 2 * piece)).to(tl.float32)
    return 1 / tl.clamp(norm, TINY, 1 / TINY**1.5)


@triton.jit
def _with_residual(own, carried, squares, piece, largest_residual):
    """Returns the sum of a tile and its residual, which is shrunk after a spike and left out at the holes."""
    ratio = tl.load(squares + 2 * piece) / (tl.load(squares + 2 * piece + 1) + TINY * TINY)
    keep = tl.minimum(largest_residual * tl.sqrt(ratio).to(tl.float32), 1.0)
    return tl.where(own != 0, own + keep * carried, 0.0)


@triton.jit
def _factors(message, entry, rows, columns):
    """Returns a tile's rows of L, and those of R with their units. TF32 holds both exactly."""
    addresses, inside = _factor(message, entry, LEFT, ROWS, rows)
    left = tl.load(addresses, inside, 0).to(tl.float32)
    addresses, inside = _factor(message, entry, RIGHT, COLUMNS, columns)
    directions = tl.arange(0, RANK)
    units = tl.load(
        _field(message, entry, UNITS, tl.float32) + directions, directions < _int(entry, OWN_RANK), 0.0
    )
    return left, tl.load(addresses, inside, 0).to(tl.float32) * units[None, :]


@triton.jit
def _scales_of(codes):
    return tl.where(codes > 0, ((codes + SCALE_BIAS) << SCALE_SHIFT).to(tl.float32, bitcast=True), 0.0)


@triton.jit
def _rotated(values, rotation, is_back: tl.constexpr):
    lines = tl.arange(0, GROUP)
    places = lines[:, None] + GROUP * lines[None, :] if is_back else GROUP * lines[:, None] + lines[None, :]
    groups = tl.reshape(values, (TILE_ROWS * BLOCK // GROUP, GROUP))
    return tl.reshape(tl.dot(groups, tl.load(rotation + places).to(values.dtype)), (TILE_ROWS, BLOCK))


@triton.jit
def _stepped(levels, steps, rotation):
    """Returns a tile's levels, rotated back and multiplied by their steps, which are given as their 16 bits."""
    values = tl.where((steps & 0x8000)[:, None] != 0, levels, _rotated(levels.to(tl.float16), rotation, True))
    return values * ((steps & 0x7FFF) << 16).to(tl.float32, bitcast=True)[:, None]


@triton.jit
def _bfloat16_bits(values):
    """Rounds to the nearest even bfloat16. GPUs before sm_80 lack that type."""
    bits = values.to(tl.int32, bitcast=True)
    return tl.where(values == values, (bits + 0x7FFF + ((bits >> 16) & 1)) >> 16, 0x7FC0) & 0xFFFF


@triton.jit
def _sum_of_squares(values):
    """Returns that sum in float64, with the arithmetic in float32, in which the squares themselves might overflow."""
    largest = tl.clamp(tl.max(tl.abs(values)), TINY, 1 / TINY**1.5)
    scaled = values * (1 / largest)
    return tl.sum(scaled * scaled).to(tl.float64) * largest.to(tl.float64) * largest.to(tl.float64)


@triton.jit
def _planes(message, entry, rows, block, codes_per_word: tl.constexpr):
    """Returns the addresses of a tile's words in the first plane, which of them exist, and the size of a plane."""
    num_rows, width = _int(entry, ROWS), tl.cdiv(_int(entry, COLUMNS), GROUP) * (GROUP // codes_per_word)
    words = block * (BLOCK // codes_per_word) + tl.arange(0, BLOCK // codes_per_word)
    addresses = message + tl.load(entry + CODES) + (rows[:, None] * width + words[None, :])
    return addresses, (rows < num_rows)[:, None] & (words < width)[None, :], num_rows * width


@triton.jit
def _steps(message, entry, rows, block):
    return _field(message, entry, STEPS, tl.int16) + rows * tl.cdiv(_int(entry, COLUMNS), BLOCK) + block


# -- encoding, in the order of the launches ----------------------------------------------------------------------------


@triton.jit
def measure(table, tiles, gradient, residual, signs, squares, sketch):
    """Adds up the squares of each gradient and residual, and the gradient's rows with random signs."""
    piece, entry, tile = _own_tile(table, tiles)
    rows, columns, _ = _lines(entry, tile)
    own, carried, _ = _load_tile(entry, rows, columns, gradient, residual)
    tl.atomic_add(squares + 2 * piece, _sum_of_squares(own), sem="relaxed")
    tl.atomic_add(squares + 2 * piece + 1, _sum_of_squares(tl.where(own != 0, carried, 0.0)), sem="relaxed")
    own_signs = tl.load(signs + (rows % SKETCH_PERIOD)[:, None] + SKETCH_PERIOD * tl.arange(0, RANK)[None, :])
    tl.atomic_add(
        _thin(sketch, entry, FIRST_COLUMN, columns), tl.dot(tl.trans(own), own_signs), sem="relaxed"
    )


@triton.jit
def project(table, tiles, gradient, residual, squares, sketch, basis, largest_residual):
    """Multiplies each matrix by its sketch."""
    piece, entry, tile = _own_tile(table, tiles)
    rows, columns, _ = _lines(entry, tile)
    own, carried, _ = _load_tile(entry, rows, columns, gradient, residual)
    x = _with_residual(own, carried, squares, piece, largest_residual)
    inverse_norm = _inverse_norm(squares, piece)
    products = tl.dot(x, tl.load(_thin(sketch, entry, FIRST_COLUMN, columns)) * inverse_norm)
    tl.atomic_add(_thin(basis, entry, FIRST_ROW, rows), products * inverse_norm, sem="relaxed")


@triton.jit
def _orthonormalising(gram, rank):
    """Returns the inverse of the Cholesky factor of a Gram matrix with a ridge, for its first `rank` directions."""
    directions = tl.arange(0, RANK)
    mix = tl.where(directions[:, None] == directions[None, :], 1.0, 0.0)
    gram += mix * (RIDGE * gram + 1e-30)
    floors = RIDGE / 2 * tl.sum(mix * gram, 0)  # Rounding errors must not make a pivot negative.
    for j in range(rank):
        row = tl.sum(tl.where(directions[:, None] == j, gram, 0.0), 0)
        inverse = tl.rsqrt(tl.sum(tl.where(directions == j, tl.maximum(row, floors), 0.0)))
        column = tl.sum(tl.where(directions[None, :] == j, mix, 0.0), 1) * inverse
        shares = tl.where(directions > j, row * inverse, 0.0)
        mix = tl.where(directions[None, :] == j, column[:, None], mix - column[:, None] * shares[None, :])
        gram -= shares[:, None] * shares[None, :]
    return tl.where(directions[None, :] < rank, mix, 0.0)


@triton.jit
def _write_factor(memory, entry, first_line, length, units, message, field):
    """Writes a thin factor from the scratch memory to the message, in whole multiples of its directions' units."""
    count = _int(entry, length)
    for first in range(0, count, LINES):
        lines = first + tl.arange(0, LINES)
        values = tl.load(_thin(memory, entry, first_line, lines), (lines < count)[:, None], 0.0)
        places, exists = _factor(message, entry, field, length, lines)
        tl.store(places, tl.floor(values / units[None, :] + 0.5).to(tl.int8), exists)


@triton.jit
def round_left(table, basis, gains, message):
    """Orthonormalises one matrix's basis, and writes it as L. `gains` gets the squares of its units."""
    entry = table + NUM_ENTRIES * tl.program_id(0)
    num_rows, rank, directions = _int(entry, ROWS), _int(entry, OWN_RANK), tl.arange(0, RANK)
    mix = tl.where(directions[:, None] == directions[None, :], 1.0, 0.0)
    largest = tl.zeros((RANK,), tl.float32)
    for sweep in range(3):
        gram = tl.zeros((RANK, RANK), tl.float32)
        largest = tl.zeros((RANK,), tl.float32)
        for first in range(0, num_rows, LINES):
            rows = first + tl.arange(0, LINES)
            addresses, inside = _thin(basis, entry, FIRST_ROW, rows), (rows < num_rows)[:, None]
            lines = tl.dot(tl.load(addresses, inside, 0.0), mix, input_precision="ieee")
            tl.store(addresses, lines, inside)
            gram += tl.dot(tl.trans(lines), lines, input_precision="ieee")
            largest = tl.maximum(largest, tl.max(tl.abs(lines), 0))
        if sweep < 2:
            mix = _orthonormalising(gram, rank)
        tl.debug_barrier()
    units = tl.maximum(largest / 127, 1e-15)
    tl.store(gains + RANK * tl.program_id(0) + directions, units * units)
    _write_factor(basis, entry, FIRST_ROW, ROWS, units, message, LEFT)


@triton.jit
def project_back(table, tiles, gradient, residual, squares, gains, right, message, largest_residual):
    """Multiplies each matrix's transpose by L."""
    piece, entry, tile = _own_tile(table, tiles)
    rows, columns, _ = _lines(entry, tile)
    own, carried, _ = _load_tile(entry, rows, columns, gradient, residual)
    x = _with_residual(own, carried, squares, piece, largest_residual)
    addresses, inside = _factor(message, entry, LEFT, ROWS, rows)
    products = tl.dot(tl.trans(x), tl.load(addresses, inside, 0).to(tl.float32))
    products *= tl.load(gains + RANK * piece + tl.arange(0, RANK))[None, :]
    tl.atomic_add(_thin(right, entry, FIRST_COLUMN, columns), products, sem="relaxed")


@triton.jit
def round_right(table, right, message):
    """Writes one matrix's R and its units."""
    entry = table + NUM_ENTRIES * tl.program_id(0)
    num_columns, directions = _int(entry, COLUMNS), tl.arange(0, RANK)
    largest = tl.zeros((LINES, RANK), tl.float32)
    for first in range(0, num_columns, LINES):
        columns = first + tl.arange(0, LINES)
        lines = tl.load(_thin(right, entry, FIRST_COLUMN, columns), (columns < num_columns)[:, None], 0.0)
        largest = tl.maximum(largest, tl.abs(lines))
    units = tl.maximum(tl.max(largest, 0) / 127, TINY)
    units = tl.maximum(units, tl.max(units) / RANGE_OF_UNITS)
    units = ((units.to(tl.int32, bitcast=True) | 0x7FFFFF) + 1).to(tl.float32, bitcast=True)
    tl.store(
        _field(message, entry, UNITS, tl.float32) + directions, units, directions < _int(entry, OWN_RANK)
    )
    _write_factor(right, entry, FIRST_COLUMN, COLUMNS, units, message, RIGHT)


@triton.jit
def sum_columns(table, tiles, gradient, residual, squares, column_sums, message, largest_residual):
    """Adds up each column's magnitudes after the directions have been removed, relative to those of its blocks."""
    piece, entry, tile = _own_tile(table, tiles)
    rows, columns, _ = _lines(entry, tile)
    own, carried, _ = _load_tile(entry, rows, columns, gradient, residual)
    x = _with_residual(own, carried, squares, piece, largest_residual)
    left, right = _factors(message, entry, rows, columns)
    magnitudes = tl.where(own != 0, tl.abs(x - tl.dot(left, tl.trans(right))), 0.0)
    weights = BLOCK / tl.maximum(tl.sum(magnitudes, 1), TINY)
    sums = tl.sum(magnitudes * weights[:, None], 0)
    tl.atomic_add(column_sums + tl.load(entry + FIRST_COLUMN) + columns, sums, sem="relaxed")


@triton.jit(do_not_specialize=["bits"])
def round_rest(
    table, tiles, gradient, residual, squares, column_sums, rotation, message, largest_residual, reach, bits
):
    """Writes the vectors, and the matrices' scales, steps and codes. It leaves the errors in the residual."""
    piece, entry, tile = _own_tile(table, tiles)
    start = tl.load(entry + START)
    if _int(entry, ROWS) == 0:
        elements, exists = _vector_places(entry, tile)
        rounded = _bfloat16_bits(tl.load(gradient + start + elements, exists, 0.0).to(tl.float32))
        tl.store(_field(message, entry, UNITS, tl.int16) + elements, rounded.to(tl.int16), exists)
        return
    rows, columns, block = _lines(entry, tile)
    num_rows, num_columns = _int(entry, ROWS), _int(entry, COLUMNS)
    means = tl.load(column_sums + tl.load(entry + FIRST_COLUMN) + columns) / num_rows
    scale_codes = (means.to(tl.int32, bitcast=True) >> SCALE_SHIFT) - SCALE_BIAS
    scale_codes = tl.where(means > 0, tl.minimum(tl.maximum(scale_codes, 1), 255), 0)
    if tile == block:  # These are the tiles of the first rows.
        tl.store(message + tl.load(entry + SCALES) + columns, scale_codes.to(tl.uint8), columns < num_columns)
    scales = _scales_of(scale_codes)

    own, carried, is_lost = _load_tile(entry, rows, columns, gradient, residual)
    left, right = _factors(message, entry, rows, columns)
    x = _with_residual(own, carried, squares, piece, largest_residual)
    is_hole = own == 0
    rest = tl.where(is_hole, 0.0, x - tl.dot(left, tl.trans(right)))
    has_column = (scale_codes > 0) | (tl.max(tl.abs(right), 1) > 0)
    has_row = (tl.max(tl.abs(rest), 1) > 0) | (tl.max(tl.abs(left), 1) > 0)
    kinds = tl.max(tl.where(is_lost, 2, (is_hole & has_column[None, :]).to(tl.int32)), 1)
    has_lost = kinds == 2
    is_plain = has_lost | (has_row & (kinds == 1)) | (tl.full(kinds.shape, PLAIN_BITS, tl.int32) == bits)
    plain = is_plain.to(tl.float32)[:, None]

    half = (1 << (bits - 1)).to(tl.float32)
    y = rest * tl.where(scales > 0, 1 / tl.maximum(scales, TINY), 0.0)[None, :]
    y = tl.where(is_plain[:, None], y, _rotated(y, rotation, False))
    spacing = tl.maximum(tl.max(tl.abs(y), 1) * reach / half, TINY)
    spacing = ((spacing.to(tl.int32, bitcast=True) | BELOW_STEP) + 1).to(tl.float32, bitcast=True)
    y *= (1 / spacing)[:, None]
    codes = tl.minimum(tl.maximum(tl.floor(y + half + plain / 2), plain), 2 * half - 1)
    is_sent = (columns < tl.cdiv(num_columns, GROUP) * GROUP)[None, :]
    levels = tl.where(is_sent, 2 * codes + 1 - 2 * half - plain, 0.0)
    steps = tl.sum(y * levels, 1) / tl.maximum(tl.sum(levels * levels, 1), 1.0) * spacing
    steps = tl.where(is_plain, -tl.maximum(steps, TINY), tl.where(steps >= GROUP * TINY, steps / GROUP, 0.0))
    stored = _bfloat16_bits(steps)
    stored = tl.where(is_plain, stored & -2 | has_lost.to(tl.int32), stored)
    tl.store(_steps(message, entry, rows, block), stored.to(tl.int16), rows < num_rows)
    errors = rest - _stepped(levels, stored, rotation) * scales[None, :]
    _store(residual, entry, rows, columns, tl.where(is_hole, carried, errors))

    whole = tl.where(is_hole & is_plain[:, None], 0, codes.to(tl.int32))
    if bits == 8:
        addresses, has_byte, _ = _planes(message, entry, rows, block, 1)
        tl.store(addresses, whole.to(tl.uint8), has_byte)
    else:
        words = tl.sum(
            tl.reshape(whole, (TILE_ROWS, BLOCK // 8, 8)) << (bits * tl.arange(0, 8))[None, None, :], 2
        )
        first_plane, has_word, plane_bytes = _planes(message, entry, rows, block, 8)
        for plane in range(bits):
            tl.store(first_plane + plane * plane_bytes, (words >> 8 * plane).to(tl.uint8), has_word)


# -- decoding ----------------------------------------------------------------------------------------------------------


@triton.jit
def _codes(message, entry, rows, block, bits):
    if bits == 8:
        addresses, has_byte, _ = _planes(message, entry, rows, block, 1)
        codes = tl.load(addresses, has_byte, 0).to(tl.int32)
    else:
        first_plane, has_word, plane_bytes = _planes(message, entry, rows, block, 8)
        words = tl.zeros((TILE_ROWS, BLOCK // 8), tl.int32)
        for plane in tl.static_range(4):
            is_used = has_word & (tl.full(words.shape, plane, tl.int32) < bits)
            words |= tl.load(first_plane + plane * plane_bytes, is_used, 0).to(tl.int32) << 8 * plane
        shifted = words[:, :, None] >> (bits * tl.arange(0, 8))[None, None, :]
        codes = tl.reshape(shifted & ((1 << bits) - 1), (TILE_ROWS, BLOCK))
    return codes


@triton.jit(do_not_specialize=["num_senders", "message_bytes", "bits"])
def decode(table, tiles, messages, rotation, out, num_senders, message_bytes: tl.int64, factor, bits):
    """Writes `factor` times the sum of all senders' messages."""
    _, entry, tile = _own_tile(table, tiles)
    start = tl.load(entry + START)
    if _int(entry, ROWS) == 0:
        elements, exists = _vector_places(entry, tile)
        sums = tl.zeros((TILE_ROWS * BLOCK,), tl.float32)
        for sender in range(num_senders):
            rounded = tl.load(
                _field(messages + sender * message_bytes, entry, UNITS, tl.int16) + elements, exists, 0
            )
            sums += (rounded.to(tl.int32) << 16).to(tl.float32, bitcast=True)
        tl.store(out + start + elements, sums * factor, exists)
        return
    rows, columns, block = _lines(entry, tile)
    total = tl.zeros((TILE_ROWS, BLOCK), tl.float32)
    for sender in range(num_senders):
        message = messages + sender * message_bytes
        codes = _codes(message, entry, rows, block, bits)
        steps = tl.load(_steps(message, entry, rows, block), rows < _int(entry, ROWS), 0).to(tl.int32)
        is_plain = (steps < 0)[:, None]
        levels = (2 * codes + 1 - (1 << bits) - is_plain.to(tl.int32)).to(tl.float32)
        scale_codes = tl.load(message + tl.load(entry + SCALES) + columns, columns < _int(entry, COLUMNS), 0)
        left, right = _factors(message, entry, rows, columns)
        # Triton would fold a plain addition into the product's accumulator, which rounds in its own way.
        values = tl.fma(
            _stepped(levels, steps, rotation),
            tl.broadcast_to(_scales_of(scale_codes.to(tl.int32))[None, :], (TILE_ROWS, BLOCK)),
            tl.dot(left, tl.trans(right)),
        )
        holes = tl.where((steps & 1) != 0, float("nan"), 0.0)[:, None]
        total += tl.where(is_plain & (codes == 0), holes, values)
    _store(out, entry, rows, columns, total * factor)
