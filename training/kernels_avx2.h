/* AVX2 versions of the inner loops that compilers vectorize poorly. Included by kernels.c.
 *
 * Each handles one whole block, and is bit-identical to the portable loop next to its call. An NF2 code has the
 * magnitude in its low bit and the sign in its high bit.
 */

#include <immintrin.h>

#define AVX2 static inline

AVX2 void classify_avx2(const float *values, const float *sizes, float threshold, float *larges, uint8_t *packed) {
    for (int at = 0; at < BLOCK; at += 16) {
        __m256i masks[2];
        for (int half = 0; half < 2; half++) {
            __m256 size = _mm256_loadu_ps(sizes + at + 8 * half), value = _mm256_loadu_ps(values + at + 8 * half);
            __m256 is_large = _mm256_cmp_ps(size, _mm256_set1_ps(threshold), _CMP_GT_OQ);
            __m256 is_negative = _mm256_cmp_ps(value, _mm256_setzero_ps(), _CMP_LT_OQ);
            _mm256_storeu_ps(larges + at + 8 * half, _mm256_and_ps(size, is_large));
            masks[half] = _mm256_blend_epi16(_mm256_castps_si256(is_large), _mm256_castps_si256(is_negative), 0xaa);
        }
        /* Packing interleaves the 128-bit halves of its operands, which the permutation undoes. */
        int codes = _mm256_movemask_epi8(_mm256_permute4x64_epi64(_mm256_packs_epi16(masks[0], masks[1]), 0xd8));
        memcpy(packed + at / 4, &codes, sizeof codes);
    }
}

AVX2 void decode_avx2(struct nf2_block from, float *values) {
    __m128 four = _mm_setr_ps(from.small, from.large, -from.small, -from.large);
    __m256 levels = _mm256_set_m128(four, four);
    __m256i low = _mm256_setr_epi32(0, 2, 4, 6, 8, 10, 12, 14), high = _mm256_add_epi32(low, _mm256_set1_epi32(16));
    for (int at = 0; at < BLOCK; at += 16) {
        __m256i codes = _mm256_set1_epi32((int)codes_at(from, at));
        _mm256_storeu_ps(values + at, _mm256_permutevar_ps(levels, _mm256_srlv_epi32(codes, low)));
        _mm256_storeu_ps(values + at + 8, _mm256_permutevar_ps(levels, _mm256_srlv_epi32(codes, high)));
    }
}

AVX2 void pack_side_avx2(const float *values, float side, uint8_t *packed) {
    for (int i = 0; i < BLOCK / 8; i++) {
        __m256 turned = _mm256_mul_ps(_mm256_loadu_ps(values + 8 * i), _mm256_set1_ps(side));
        packed[i] = (uint8_t)_mm256_movemask_ps(_mm256_cmp_ps(turned, _mm256_setzero_ps(), _CMP_GT_OQ));
    }
}

AVX2 void decode_signs_avx2(struct sign_block from, float *values) {
    __m256 levels = _mm256_unpacklo_ps(_mm256_set1_ps(from.clear), _mm256_set1_ps(from.set));
    __m256i shifts = _mm256_setr_epi32(0, 1, 2, 3, 4, 5, 6, 7);
    for (int i = 0; i < BLOCK / 8; i++) {
        __m256i codes = _mm256_srlv_epi32(_mm256_set1_epi32(from.packed[i]), shifts);
        _mm256_storeu_ps(values + 8 * i, _mm256_permutevar_ps(levels, codes));
    }
}

AVX2 void add_four_avx2(__m256 halves, double *sums) {
    _mm256_storeu_pd(sums, _mm256_add_pd(_mm256_loadu_pd(sums), _mm256_castps_pd(halves)));
}

/* sums += weight * values. There are only four products, so the two 32-bit halves of each are looked up. */
AVX2 void add_weighted_avx2(struct nf2_block from, double weight, double *sums) {
    __m256d sizes = _mm256_setr_pd(from.small, from.large, from.small, from.large);
    __m256 positive = _mm256_castpd_ps(_mm256_mul_pd(sizes, _mm256_set1_pd(weight)));
    __m256 negative = _mm256_castpd_ps(_mm256_mul_pd(sizes, _mm256_set1_pd(-weight)));
    __m256 lows = _mm256_shuffle_ps(positive, negative, 0x88), highs = _mm256_shuffle_ps(positive, negative, 0xdd);
    __m256i shifts = _mm256_setr_epi32(0, 2, 8, 10, 4, 6, 12, 14); /* Unpacking restores the order. */
    for (int at = 0; at < BLOCK; at += 16) {
        __m256i codes = _mm256_set1_epi32((int)codes_at(from, at));
        for (int i = 0; i < 16; i += 8) {
            __m256i eight = _mm256_srlv_epi32(codes, _mm256_add_epi32(shifts, _mm256_set1_epi32(2 * i)));
            __m256 low = _mm256_permutevar_ps(lows, eight), high = _mm256_permutevar_ps(highs, eight);
            add_four_avx2(_mm256_unpacklo_ps(low, high), sums + at + i);
            add_four_avx2(_mm256_unpackhi_ps(low, high), sums + at + i + 4);
        }
    }
}

/* Continue the ordered sums of squares of four blocks, one in each lane. Return that of `mean`, from `mean_sum`. */
AVX2 double add_squares_avx2(const struct nf2_block *from, double *sums, const float *mean, double mean_sum) {
    __m256d small = _mm256_setr_pd(from[0].small, from[1].small, from[2].small, from[3].small);
    __m256d large = _mm256_setr_pd(from[0].large, from[1].large, from[2].large, from[3].large);
    __m256d small_square = _mm256_mul_pd(small, small), large_square = _mm256_mul_pd(large, large);
    __m256d running = _mm256_loadu_pd(sums);
    ALIGNED double squares[BLOCK];
    for (int i = 0; i < BLOCK; i++) squares[i] = (double)mean[i] * (double)mean[i];
    for (int at = 0; at < BLOCK; at += 16) {
        __m256i codes = _mm256_setr_epi64x(codes_at(from[0], at), codes_at(from[1], at), codes_at(from[2], at),
                                           codes_at(from[3], at));
#pragma GCC unroll 16
        for (int i = 0; i < 16; i++) {
            __m256d is_large = _mm256_castsi256_pd(_mm256_slli_epi64(codes, 63 - 2 * i));
            running = _mm256_add_pd(running, _mm256_blendv_pd(small_square, large_square, is_large));
            mean_sum += squares[at + i];
        }
    }
    _mm256_storeu_pd(sums, running);
    return mean_sum;
}

/* Like add_squares, for the blocks at `start` of NF2 inputs and for their `mean`. */
AVX2 void add_nf2_squares_avx2(const struct input *inputs, int inputs_count, int64_t start, const float *mean,
                               double *sums) {
    double mean_sum = sums[inputs_count];
    for (int first = 0; first < inputs_count; first += 4) {
        struct nf2_block blocks[4];
        double running[4];
        for (int i = 0; i < 4; i++) {
            int input = at_most(first + i, inputs_count - 1);
            blocks[i] = nf2_block_at(inputs + input, start);
            running[i] = sums[input];
        }
        /* Every group repeats the mean's additions, which run while the others wait for their results. */
        sums[inputs_count] = add_squares_avx2(blocks, running, mean, mean_sum);
        for (int i = 0; i < at_most(inputs_count - first, 4); i++) sums[first + i] = running[i];
    }
}

/* Average the blocks at `start` of NF2 inputs. */
AVX2 void average_nf2_avx2(const struct input *inputs, const double *weights, int inputs_count, double weight_sum,
                           int64_t start, float *out) {
    ALIGNED double sums[BLOCK] = {0.0};
    for (int input = 0; input < inputs_count; input++)
        add_weighted_avx2(nf2_block_at(inputs + input, start), weights[input], sums);
    for (int i = 0; i < BLOCK; i++) out[i] = (float)(sums[i] / weight_sum);
}

/* Copy a block past the cache, which saves reading the destination. That must be aligned to 32 bytes. */
AVX2 void stream_avx2(const float *values, float *out) {
    for (int at = 0; at < BLOCK; at += 8) _mm256_stream_ps(out + at, _mm256_loadu_ps(values + at));
}
