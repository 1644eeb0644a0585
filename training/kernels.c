/* The arithmetic of merges and of random directions over flat arrays, one pass over memory each: training/kernels.py
 * says what for.
 *
 * Every function has a twin in torch that comes to the same bits. So each operation is rounded by itself, which takes
 * -ffp-contract=off, and the values of a block are summed by halves, whose order no processor changes.
 */

#include <math.h>
#include <stdint.h>
#include <string.h>

/* With glibc the loader chooses between them; elsewhere whatever the compiler is told holds. */
#if defined(__x86_64__) && defined(__GNUC__) && !defined(__clang__) && defined(__GLIBC__)
#define WIDE __attribute__((target_clones("avx2", "default")))
#else
#define WIDE
#endif
#define INLINE static inline __attribute__((always_inline))

enum { BLOCK = 256, STRETCH = 1024, LANES = 16, SIGNS = 64 };

#define SIGNLESS 0x7fffffffu
#define INFINITE 0x7f800000u
#define SMALLEST_NORMAL 0x1p-126f

INLINE int at_most(int64_t count, int most) { return count < most ? (int)count : most; }

INLINE uint32_t bits_of(float value) {
    uint32_t bits;
    memcpy(&bits, &value, sizeof bits);
    return bits;
}

/* The largest magnitude of a block, as bits: they are in the order of the magnitudes, and NaN comes last. */
INLINE uint32_t largest_of(const float *values) {
    uint32_t largest = 0;
    for (int i = 0; i < BLOCK; i++) {
        uint32_t bits = bits_of(values[i]) & SIGNLESS;
        largest = bits > largest ? bits : largest;
    }
    return largest;
}

/* A block of `count` values from `start` on: filled up with zeros in `room` where it is the last and not full. */
INLINE const float *block_at(const float *values, int64_t start, int64_t count, float *room) {
    if (count - start >= BLOCK) return values + start;
    memset(room, 0, BLOCK * sizeof *room);
    memcpy(room, values + start, (size_t)(count - start) * sizeof *room);
    return room;
}

/* The same of `values` - `less`. Memory brings a later block while this one is worked on. */
INLINE const float *difference_at(const float *values, const float *less, int64_t start, int64_t count, float *room) {
    int here = at_most(count - start, BLOCK);
    for (int i = 0; i < here; i++) room[i] = values[start + i] - less[start + i];
    for (int i = here; i < BLOCK; i++) room[i] = 0.0f;
    if (count - start >= STRETCH + BLOCK)
        for (int i = STRETCH; i < STRETCH + BLOCK; i += LANES) {
            __builtin_prefetch(values + start + i);
            __builtin_prefetch(less + start + i);
        }
    return room;
}

/* The sum of a block, of which nothing is left afterwards. */
INLINE float sum_by_halves(float *values) {
#pragma GCC unroll 8
    for (int half = BLOCK / 2; half > 0; half /= 2)
        for (int i = 0; i < half; i++) values[i] += values[i + half];
    return values[0];
}

/* The values without `less`, where there is any. Returns 0 for one that is not finite. */
WIDE int nf2_pack(const float *values, int64_t count, const float *less, float small, float large, float limit,
                  float large_square, float small_square, float scale_max, float *scales, uint8_t *packed) {
    float room[BLOCK], sizes[BLOCK], squares[BLOCK], larges[BLOCK];
    uint8_t codes[BLOCK];
    for (int64_t start = 0; start < count; start += BLOCK) {
        const float *from = less ? difference_at(values, less, start, count, room) : block_at(values, start, count, room);
        int here = at_most(count - start, BLOCK);
        uint32_t bits = largest_of(from);
        if (bits >= INFINITE) return 0;
        float largest;
        memcpy(&largest, &bits, sizeof largest);
        float unit = largest < SMALLEST_NORMAL ? SMALLEST_NORMAL : largest;
        for (int i = 0; i < BLOCK; i++) {
            sizes[i] = fabsf(from[i]) / unit;
            squares[i] = sizes[i] * sizes[i];
        }
        float least = sqrtf(sum_by_halves(squares) / (float)here) * limit;
        int larges_count = 0;
        for (int i = 0; i < BLOCK; i++) {
            int is_large = sizes[i] > least;
            larges_count += is_large;
            larges[i] = is_large ? sizes[i] : 0.0f;
            codes[i] = (uint8_t)(is_large | (from[i] < 0.0f) << 1);
        }
        float product = sum_by_halves(sizes) * small;
        product += sum_by_halves(larges) * large;
        float weight = (float)larges_count * large_square;
        weight += (float)here * small_square;
        float scale = product / weight * largest;
        scales[start / BLOCK] = scale < scale_max ? scale : scale_max;
        uint8_t quads[BLOCK / 4];
        for (int i = 0; i < BLOCK / 4; i++) {
            uint32_t four;
            memcpy(&four, codes + 4 * i, sizeof four);
            quads[i] = (uint8_t)(four | four >> 6 | four >> 12 | four >> 18);
        }
        if (here == BLOCK) memcpy(packed + start / 4, quads, sizeof quads);
        else memcpy(packed + start / 4, quads, (size_t)(here + 3) / 4);
    }
    return 1;
}

/* Returns 0 for a value that is not finite. */
WIDE int e3m0_pack(const float *values, int64_t count, float *scales, uint8_t *packed) {
    float room[BLOCK];
    uint8_t codes[BLOCK];
    for (int64_t start = 0; start < count; start += BLOCK) {
        const float *from = block_at(values, start, count, room);
        uint32_t bits = largest_of(from);
        if (bits >= INFINITE) return 0;
        float largest;
        memcpy(&largest, &bits, sizeof largest);
        scales[start / BLOCK] = largest;
        float inverse = 1.0f / largest;
        if (bits_of(inverse) >= INFINITE) inverse = 0.0f;
        for (int i = 0; i < BLOCK; i++) {
            uint32_t part = bits_of(from[i] * inverse);
            /* Half of the mantissa's range is added, so that the exponent is that of the nearest power of two. */
            int32_t power = (int32_t)(((part & SIGNLESS) + (1u << 22)) >> 23) - (127 - 7);
            power = power < 0 ? 0 : power > 7 ? 7 : power;
            codes[i] = (uint8_t)((uint32_t)power | (part >> 28 & 8u));
        }
        uint8_t *to = packed + start / 2;
        for (int i = 0; i < (at_most(count - start, BLOCK) + 1) / 2; i++)
            to[i] = (uint8_t)(codes[2 * i] | codes[2 * i + 1] << 4);
    }
    return 1;
}

/* Values in the form in which they came. */
struct input {
    const float *values; /* As they are; NULL where they are packed. */
    const float *scales; /* Of each block. */
    const uint8_t *packed;
    const float *levels; /* Of every byte, the values that it stands for. */
    int64_t each;        /* How many that are: 2 or 4. */
};

INLINE void decode(const struct input *from, int64_t start, int64_t count, int each, float *values) {
    const float *levels = from->levels;
    for (int64_t at = 0; at < count; at += BLOCK) {
        float scale = from->scales[(start + at) / BLOCK];
        const uint8_t *packed = from->packed + (start + at) / each;
        int here = at_most(count - at, BLOCK), whole = here / each;
        float *to = values + at;
        for (int i = 0; i < whole; i++) {
            /* Read before they are written, so that they are moved as one. */
            float together[4];
            memcpy(together, levels + packed[i] * each, (size_t)each * sizeof *together);
            for (int j = 0; j < each; j++) together[j] *= scale;
            memcpy(to + i * each, together, (size_t)each * sizeof *together);
        }
        for (int i = whole * each; i < here; i++) to[i] = levels[packed[whole] * each + i % each] * scale;
    }
}

/* Whole blocks of NF2, whose codes are a size and a sign: sixteen at a time, without the table. */
INLINE void decode_signed(const struct input *from, int64_t start, int64_t count, float *restrict values) {
    static const uint32_t places[LANES] = {
        1u << 0,  1u << 2,  1u << 4,  1u << 6,  1u << 8,  1u << 10, 1u << 12, 1u << 14,
        1u << 16, 1u << 18, 1u << 20, 1u << 22, 1u << 24, 1u << 26, 1u << 28, 1u << 30,
    };
    for (int64_t at = 0; at < count; at += BLOCK) {
        float scale = from->scales[(start + at) / BLOCK];
        uint32_t small = bits_of(from->levels[0] * scale), to_large = small ^ bits_of(from->levels[4] * scale);
        const uint8_t *packed = from->packed + (start + at) / 4;
        for (int word = 0; word < BLOCK / LANES; word++) {
            uint32_t codes;
            memcpy(&codes, packed + 4 * word, sizeof codes);
#pragma GCC unroll 2
            for (int i = 0; i < LANES; i++) {
                uint32_t is_large = -(uint32_t)((codes & places[i]) != 0);
                uint32_t is_negative = -(uint32_t)((codes & places[i] << 1) != 0);
                uint32_t bits = small ^ (to_large & is_large) ^ (~SIGNLESS & is_negative);
                memcpy(values + at + word * LANES + i, &bits, sizeof bits);
            }
        }
    }
}

/* `start` is where a block begins. */
INLINE void unpack_at(const struct input *from, int64_t start, int64_t count, float *values) {
    if (from->each == 4 && count % BLOCK == 0) decode_signed(from, start, count, values);
    else if (from->each == 4) decode(from, start, count, 4, values);
    else decode(from, start, count, 2, values);
}

WIDE void unpack(const struct input *from, int64_t count, float *values) { unpack_at(from, 0, count, values); }

/* Values from `start` on, which is where a block begins: in `room` where they are packed. */
INLINE const float *read_at(const struct input *from, int64_t start, int here, float *room) {
    if (from->values) return from->values + start;
    unpack_at(from, start, here, room);
    return room;
}

/* Of one stretch. */
INLINE void average_of(const float *const *inputs, const double *weights, int inputs_count, double weight_sum, int here,
                       float *out) {
    double sums[STRETCH];
    for (int i = 0; i < here; i++) sums[i] = 0.0 + (double)inputs[0][i] * weights[0];
    for (int input = 1; input < inputs_count; input++)
        for (int i = 0; i < here; i++) sums[i] += (double)inputs[input][i] * weights[input];
    for (int i = 0; i < here; i++) out[i] = (float)(sums[i] / weight_sum);
}

INLINE double product(const float *left, const float *right, int count) {
    float sums[2 * LANES] = {0.0f};
    int i = 0;
    for (; i + 2 * LANES <= count; i += 2 * LANES)
#pragma GCC unroll 4
        for (int lane = 0; lane < 2 * LANES; lane++) sums[lane] += left[i + lane] * right[i + lane];
    for (; i < count; i++) sums[0] += left[i] * right[i];
    double sum = 0.0;
    for (int lane = 0; lane < 2 * LANES; lane++) sum += (double)sums[lane];
    return sum;
}

/* As many values as every processor has room for in one register. */
typedef float few __attribute__((vector_size(16)));
enum { FEW = 4, CHAINS = 4 };

INLINE double total_of(const few *sums) {
    double sum = 0.0;
    for (int chain = 0; chain < CHAINS; chain++)
        for (int i = 0; i < FEW; i++) sum += (double)sums[chain][i];
    return sum;
}

/* Adds to `sums`, as `moments` says. */
INLINE void count_in(const float *values, const float *less, int count, float about, double *sums) {
    few plain[CHAINS] = {{0.0f}}, squares[CHAINS] = {{0.0f}}, squares_less[CHAINS] = {{0.0f}};
    int at = 0;
    for (; at + CHAINS * FEW <= count; at += CHAINS * FEW) {
#pragma GCC unroll 4
        for (int chain = 0; chain < CHAINS; chain++) {
            few apart;
            memcpy(&apart, values + at + chain * FEW, sizeof apart);
            if (less) {
                few off;
                memcpy(&off, less + at + chain * FEW, sizeof off);
                apart -= off;
                squares_less[chain] += off * off;
            }
            apart -= about;
            plain[chain] += apart;
            squares[chain] += apart * apart;
        }
    }
    for (; at < count; at++) {
        float off = less ? less[at] : 0.0f, apart = values[at] - off - about;
        plain[0][0] += apart;
        squares[0][0] += apart * apart;
        squares_less[0][0] += off * off;
    }
    sums[0] += total_of(plain);
    sums[1] += total_of(squares);
    sums[2] += total_of(squares_less);
}

/* The weighted average. With `factors` also, for how far inputs agree, `along`: the product of each with the sum of
 * all, each times its factor; returns the square of that sum. `rooms` has a stretch for each input, `places` a place. */
WIDE double average(const struct input *inputs, const double *weights, const float *factors, int inputs_count,
                    double weight_sum, int64_t count, float *rooms, const float **places, float *out, double *along) {
    double square = 0.0;
    for (int64_t start = 0; start < count; start += STRETCH) {
        int here = at_most(count - start, STRETCH);
        for (int input = 0; input < inputs_count; input++)
            places[input] = read_at(inputs + input, start, here, rooms + (int64_t)input * STRETCH);
        average_of(places, weights, inputs_count, weight_sum, here, out + start);
        if (!factors) continue;
        float total[STRETCH] = {0.0f};
        for (int input = 0; input < inputs_count; input++)
            for (int i = 0; i < here; i++) total[i] += places[input][i] * factors[input];
        square += product(total, total, here);
        for (int input = 0; input < inputs_count; input++) along[input] += product(places[input], total, here);
    }
    return square;
}

/* The next anchor, and in `kept` the next momentum. With eta the rate: `rest` is 1 - eta, `pull` eta mu. */
INLINE float stepped(float parent, float way, float momentum, float memory, float rest, float pull, float *kept) {
    float mean = parent - way;
    float moved = parent - mean;
    *kept = momentum * memory + moved;
    return moved * rest - *kept * pull + mean;
}

WIDE void nesterov(const float *parent, const struct input *delta, const float *momentum, int64_t count, float memory,
                   float rest, float pull, float *next_parent, float *next_momentum) {
    float room[STRETCH];
    for (int64_t start = 0; start < count; start += STRETCH) {
        int here = at_most(count - start, STRETCH);
        const float *way = read_at(delta, start, here, room);
        for (int64_t i = 0, at = start; i < here; i++, at++)
            next_parent[at] = stepped(parent[at], way[i], momentum[at], memory, rest, pull, next_momentum + at);
    }
}

/* Puts live weights on the anchor that `nesterov` would come to, with what they have beyond `base` - `less`. */
WIDE void rebase(const float *parent, const struct input *delta, const float *momentum, int64_t count, float memory,
                 float rest, float pull, const float *base, const struct input *less, float *restrict live) {
    float room[BLOCK], room_less[BLOCK] = {0.0f}, kept;
    for (int64_t start = 0; start < count; start += BLOCK) {
        int here = at_most(count - start, BLOCK);
        const float *way = read_at(delta, start, here, room);
        const float *off = less ? read_at(less, start, here, room_less) : room_less;
        for (int64_t i = 0, at = start; i < here; i++, at++) {
            float anchor = stepped(parent[at], way[i], momentum[at], memory, rest, pull, &kept);
            live[at] = live[at] - (base[at] - off[i]) + anchor;
        }
    }
}

/* Of the values between `from` and `to`, without `less` where there is any: `sums` of their distances from `about` and
 * of the squares of these, and of the squares of `less`. */
WIDE void moments(const float *values, const struct input *less, int64_t from, int64_t to, float about, double *sums) {
    float room[STRETCH];
    sums[0] = sums[1] = sums[2] = 0.0;
    while (from < to) {
        int64_t start = from - from % STRETCH;
        int skipped = (int)(from - start), here = at_most(to - start, STRETCH) - skipped;
        if (less) count_in(values + from, read_at(less, start, skipped + here, room) + skipped, here, about, sums);
        else count_in(values + from, 0, here, about, sums);
        from += here;
    }
}

/* The values without others; `out` may be where they are. */
WIDE void subtract(const float *values, const struct input *less, int64_t count, float *out) {
    float room[STRETCH];
    for (int64_t start = 0; start < count; start += STRETCH) {
        int here = at_most(count - start, STRETCH);
        const float *off = read_at(less, start, here, room);
        for (int i = 0; i < here; i++) out[start + i] = values[start + i] - off[i];
    }
}

/* Of each block of packed values, the sum of their squares. */
void squares(const struct input *from, int64_t count, double *sums) {
    double of_byte[256] = {0.0};
    for (int byte = 0; byte < 256; byte++)
        for (int i = 0; i < from->each; i++) {
            double level = from->levels[byte * from->each + i];
            of_byte[byte] += level * level;
        }
    for (int64_t start = 0; start < count; start += BLOCK) {
        const uint8_t *packed = from->packed + start / from->each;
        int here = at_most(count - start, BLOCK), whole = here / (int)from->each, at = 0;
        double sums_apart[4] = {0.0}, scale = from->scales[start / BLOCK];
        for (; at + 4 <= whole; at += 4)
            for (int i = 0; i < 4; i++) sums_apart[i] += of_byte[packed[at + i]];
        for (; at < whole; at++) sums_apart[0] += of_byte[packed[at]];
        double sum = sums_apart[0] + sums_apart[1] + sums_apart[2] + sums_apart[3];
        for (int i = whole * (int)from->each; i < here; i++) {
            double level = from->levels[packed[whole] * from->each + i % from->each];
            sum += level * level;
        }
        sums[start / BLOCK] = sum * scale * scale;
    }
}

/* Word `number` of the direction of a key, which is the start and the step of a sequence: docs/PROTOCOL.md. */
INLINE uint64_t direction_word(const uint64_t *key, uint64_t number) {
    uint64_t word = key[0] + key[1] * (number + 1);
    word = (word ^ word >> 30) * UINT64_C(0xBF58476D1CE4E5B9);
    word = (word ^ word >> 27) * UINT64_C(0x94D049BB133111EB);
    return word ^ word >> 31;
}

/* A byte for each sign of a word, in their order on a little-endian machine: 1 for minus, 0 for plus. */
INLINE void minus_signs(uint64_t word, uint8_t *minus) {
    for (int i = 0; i < 8; i++) {
        uint64_t some = word >> i & UINT64_C(0x0101010101010101);
        memcpy(minus + 8 * i, &some, sizeof some);
    }
}

/* Weights, which begin with word `first` of a direction, `step` further along it. */
WIDE void perturb(const float *weights, const uint64_t *key, int64_t first, int64_t count, float step, float *out) {
    for (int64_t word = 0; word < count / SIGNS; word++, weights += SIGNS, out += SIGNS) {
        uint8_t minus[SIGNS];
        minus_signs(direction_word(key, (uint64_t)(first + word)), minus);
        for (int i = 0; i < SIGNS; i++) out[i] = weights[i] + (minus[i] ? -step : step);
    }
}

/* Add to whole numbers, which begin with word `first`, the sign of each direction there times its coefficient. */
WIDE void move(uint32_t *numbers, const uint64_t *keys, const uint32_t *coefficients, int64_t moves, int64_t first,
               int64_t count) {
    uint32_t all = 0;
    for (int64_t i = 0; i < moves; i++) all += coefficients[i];
    for (int64_t word = 0; word < count / SIGNS; word++, numbers += SIGNS) {
        uint32_t sums[SIGNS];
        for (int i = 0; i < SIGNS; i++) sums[i] = numbers[i] + all;
        for (int64_t each = 0; each < moves; each++) {
            uint8_t minus[SIGNS];
            uint32_t twice = 2 * coefficients[each];
            minus_signs(direction_word(keys + 2 * each, (uint64_t)(first + word)), minus);
            for (int i = 0; i < SIGNS; i++) sums[i] -= twice & -(uint32_t)minus[i];
        }
        memcpy(numbers, sums, sizeof sums);
    }
}
