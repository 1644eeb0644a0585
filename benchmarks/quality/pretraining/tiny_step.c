/* One training step of a tiny Llama with Muon, as the production trainer takes it. See tiny_team.py.
 *
 * The compiler defines T (tokens per sequence), D (width), F (feed-forward width), V (vocabulary), L (layers),
 * E (head size) and TOTAL (trained values). All sizes are multiples of 16. Matrices are stored row by row.
 */
#include <math.h>
#include <stdint.h>
#include <string.h>

#define H (D / E)
#define INLINE static inline __attribute__((always_inline))
#define EACH(i, count) for (int i = 0; i < (count); i++)

/* A block of sums has to fit the CPU's registers. Wider vectors would make a step twenty times as slow. */
#ifdef __AVX512F__
enum { LANES = 16, ROWS = 8 };
#elif defined __AVX__
enum { LANES = 8, ROWS = 4 };
#else
enum { LANES = 4, ROWS = 4 };
#endif
typedef float Vector __attribute__((vector_size(4 * LANES), aligned(4), may_alias));

/* Where each tensor starts in the flat weights. */
typedef struct {
    int32_t embedding, final_norm;
    struct Layer { int32_t attention_norm, query, key, value, output, mlp_norm, gate, up, down; } layers[L];
} Layout;

typedef struct {
    float rate, adamw_rate, weight_decay, momentum, beta1, beta2, correction1, correction2;
    float clip_norm, adam_epsilon, norm_epsilon, rope_base;
} Settings;

/* What a layer's backward pass needs from its forward pass. */
typedef struct { float unit[T * D], inverse[T], output[T * D]; } Norm;
typedef struct {
    Norm before_attention, before_mlp;
    float query[T * D], key[T * D], value[T * D], probabilities[H][T * T], attended[T * D];
    float gate[T * F], up[T * F], sigmoid[T * F], product[T * F];
} Saved;

static const float *weights;
static float transposed[TOTAL], gradient[TOTAL], cosine[T][E / 2], sine[T][E / 2];

/* --- matrices ---------------------------------------------------------------------------------------------------- */

/* c[rows, columns] += a * b. The element (i, k) of a is at a[i * a_row + k * a_step]. */
INLINE void add_product(float *c, int c_row, const float *a, int a_row, int a_step, const float *b, int b_row,
                        int rows, int columns, int depth) {
    const int vectors = columns % (2 * LANES) ? 1 : 2;
    for (int i = 0; i < rows; i += ROWS)
        for (int j = 0; j < columns; j += LANES * vectors) {
            Vector sums[ROWS][2];
            EACH(r, ROWS) EACH(v, vectors) sums[r][v] = *(Vector *)(c + (i + r) * c_row + j + LANES * v);
            EACH(k, depth) EACH(r, ROWS) EACH(v, vectors)
                sums[r][v] += a[(i + r) * a_row + k * a_step] * *(const Vector *)(b + k * b_row + j + LANES * v);
            EACH(r, ROWS) EACH(v, vectors) *(Vector *)(c + (i + r) * c_row + j + LANES * v) = sums[r][v];
        }
}

INLINE void transpose(float *restrict out, const float *restrict in, int rows, int columns) {
    EACH(j, columns) EACH(i, rows) out[j * rows + i] = in[i * columns + j];
}

INLINE void add_linear(float *y, const float *x, int at, int outputs, int inputs) {
    add_product(y, outputs, x, inputs, 1, transposed + at, outputs, T, outputs, inputs);
}

INLINE void linear_backward(float *dx, const float *dy, const float *x, int at, int outputs, int inputs) {
    add_product(dx, inputs, dy, outputs, 1, weights + at, inputs, T, inputs, outputs);
    add_product(gradient + at, inputs, dy, 1, outputs, x, inputs, outputs, inputs, T);
}

/* Only the entries from first to last count. The others become zero. */
INLINE void softmax(float *row, int count, int first, int last) {
    float most = -1e30f, sum = 0;
    EACH(i, count) row[i] = i < first || i > last ? -1e30f : row[i];
    EACH(i, count) most = fmaxf(most, row[i]);
    EACH(i, count) row[i] = expf(fmaxf(row[i] - most, -60));
    EACH(i, count) sum += row[i];
    EACH(i, count) row[i] = i < first || i > last ? 0 : row[i] / sum;
}

/* --- the model --------------------------------------------------------------------------------------------------- */

static void normalize(Norm *norm, const float *x, int at, float epsilon) {
    EACH(t, T) {
        float squares = 0;
        EACH(d, D) squares += x[t * D + d] * x[t * D + d];
        norm->inverse[t] = 1 / sqrtf(squares / D + epsilon);
        EACH(d, D) norm->unit[t * D + d] = x[t * D + d] * norm->inverse[t];
        EACH(d, D) norm->output[t * D + d] = norm->unit[t * D + d] * weights[at + d];
    }
}

static void normalize_backward(float *restrict dx, const float *dy, const Norm *norm, int at) {
    EACH(t, T) {
        const float *unit = norm->unit + t * D, *row = dy + t * D;
        float along = 0;
        EACH(d, D) along += row[d] * weights[at + d] * unit[d] / D;
        EACH(d, D) dx[t * D + d] += (row[d] * weights[at + d] - unit[d] * along) * norm->inverse[t];
        EACH(d, D) gradient[at + d] += row[d] * unit[d];
    }
}

/* A direction of -1 undoes the rotation, which is also its backward pass. */
static void rotate(float *x, float direction) {
    EACH(t, T) EACH(h, H) EACH(i, E / 2) {
        float *pair = x + t * D + h * E + i, first = pair[0], second = pair[E / 2];
        pair[0] = first * cosine[t][i] - direction * second * sine[t][i];
        pair[E / 2] = second * cosine[t][i] + direction * first * sine[t][i];
    }
}

static void attend(float *hidden, Saved *s, const struct Layer *at, const int *document_start) {
    float keys[D * T];
    add_linear(s->query, s->before_attention.output, at->query, D, D);
    add_linear(s->key, s->before_attention.output, at->key, D, D);
    add_linear(s->value, s->before_attention.output, at->value, D, D);
    rotate(s->query, 1);
    rotate(s->key, 1);
    transpose(keys, s->key, T, D);
    EACH(h, H) {
        float *scores = s->probabilities[h];
        add_product(scores, T, s->query + h * E, D, 1, keys + h * E * T, T, T, T, E);
        EACH(i, T * T) scores[i] /= sqrtf(E);
        EACH(t, T) softmax(scores + t * T, T, document_start[t], t);
        add_product(s->attended + h * E, D, scores, T, 1, s->value + h * E, D, T, E, T);
    }
    add_linear(hidden, s->attended, at->output, D, D);
}

static void attend_backward(float *d_hidden, const Saved *s, const struct Layer *at) {
    float d_attended[T * D] = {0}, d_query[T * D] = {0}, d_key[T * D] = {0}, d_value[T * D] = {0};
    float d_normed[T * D] = {0}, values[D * T];
    linear_backward(d_attended, d_hidden, s->attended, at->output, D, D);
    transpose(values, s->value, T, D);
    EACH(h, H) {
        const float *p = s->probabilities[h];
        float d_scores[T * T] = {0};
        add_product(d_value + h * E, D, p, 1, T, d_attended + h * E, D, T, E, T);
        add_product(d_scores, T, d_attended + h * E, D, 1, values + h * E * T, T, T, T, E);
        EACH(t, T) {
            float mean = 0;
            EACH(i, T) mean += p[t * T + i] * d_scores[t * T + i];
            EACH(i, T) d_scores[t * T + i] = p[t * T + i] * (d_scores[t * T + i] - mean) / sqrtf(E);
        }
        add_product(d_query + h * E, D, d_scores, T, 1, s->key + h * E, D, T, E, T);
        add_product(d_key + h * E, D, d_scores, 1, T, s->query + h * E, D, T, E, T);
    }
    rotate(d_query, -1);
    rotate(d_key, -1);
    linear_backward(d_normed, d_query, s->before_attention.output, at->query, D, D);
    linear_backward(d_normed, d_key, s->before_attention.output, at->key, D, D);
    linear_backward(d_normed, d_value, s->before_attention.output, at->value, D, D);
    normalize_backward(d_hidden, d_normed, &s->before_attention, at->attention_norm);
}

static void feed_forward(float *hidden, Saved *s, const struct Layer *at) {
    add_linear(s->gate, s->before_mlp.output, at->gate, F, D);
    add_linear(s->up, s->before_mlp.output, at->up, F, D);
    EACH(i, T * F) s->sigmoid[i] = 1 / (1 + expf(fminf(-s->gate[i], 60)));
    EACH(i, T * F) s->product[i] = s->gate[i] * s->sigmoid[i] * s->up[i];
    add_linear(hidden, s->product, at->down, D, F);
}

static void feed_forward_backward(float *d_hidden, const Saved *s, const struct Layer *at) {
    float d_product[T * F] = {0}, d_gate[T * F], d_up[T * F], d_normed[T * D] = {0};
    linear_backward(d_product, d_hidden, s->product, at->down, D, F);
    EACH(i, T * F) {
        d_up[i] = d_product[i] * s->gate[i] * s->sigmoid[i];
        d_gate[i] = d_product[i] * s->up[i] * s->sigmoid[i] * (1 + s->gate[i] * (1 - s->sigmoid[i]));
    }
    linear_backward(d_normed, d_gate, s->before_mlp.output, at->gate, F, D);
    linear_backward(d_normed, d_up, s->before_mlp.output, at->up, F, D);
    normalize_backward(d_hidden, d_normed, &s->before_mlp, at->mlp_norm);
}

/* Add the gradient of one sequence's summed loss. A negative target is not scored. */
static void add_gradient(const Layout *layout, const int64_t *tokens, const int64_t *positions,
                         const int64_t *targets, float epsilon) {
    static Saved saved[L];
    static Norm last;
    float hidden[T * D], logits[T * V] = {0}, d_normed[T * D] = {0}, d_hidden[T * D] = {0};
    int document_start[T];
    memset(saved, 0, sizeof saved);
    EACH(t, T) document_start[t] = t && positions[t] ? document_start[t - 1] : t;
    EACH(t, T) EACH(d, D) hidden[t * D + d] = weights[layout->embedding + tokens[t] * D + d];
    EACH(l, L) {
        const struct Layer *at = layout->layers + l;
        normalize(&saved[l].before_attention, hidden, at->attention_norm, epsilon);
        attend(hidden, saved + l, at, document_start);
        normalize(&saved[l].before_mlp, hidden, at->mlp_norm, epsilon);
        feed_forward(hidden, saved + l, at);
    }
    normalize(&last, hidden, layout->final_norm, epsilon);
    add_linear(logits, last.output, layout->embedding, V, D);
    EACH(t, T) {
        softmax(logits + t * V, V, 0, V - 1);
        if (targets[t] >= 0) logits[t * V + targets[t]] -= 1;
        else memset(logits + t * V, 0, V * sizeof(float));
    }
    linear_backward(d_normed, logits, last.output, layout->embedding, V, D);
    normalize_backward(d_hidden, d_normed, &last, layout->final_norm);
    for (int l = L - 1; l >= 0; l--) {
        feed_forward_backward(d_hidden, saved + l, layout->layers + l);
        attend_backward(d_hidden, saved + l, layout->layers + l);
    }
    EACH(t, T) EACH(d, D) gradient[layout->embedding + tokens[t] * D + d] += d_hidden[t * D + d];
}

/* --- the optimizer ----------------------------------------------------------------------------------------------- */

INLINE float length_of(const float *x, int count) {
    float squares = 0;
    EACH(i, count) squares += x[i] * x[i];
    return sqrtf(squares);
}

/* The Newton-Schulz iteration of training/inner/muon.py, for a matrix of D rows. */
INLINE void orthogonalize(float *x, int columns) {
    float length = fmaxf(length_of(x, D * columns), 1e-7f), copy[D * F];
    EACH(i, D * columns) x[i] /= length;
    EACH(iteration, 5) {
        float square[D * D] = {0}, factor[D * D] = {0};
        transpose(copy, x, D, columns);
        add_product(square, D, x, columns, 1, copy, D, D, D, columns);
        add_product(factor, D, square, D, 1, square, D, D, D, D);
        EACH(i, D * D) factor[i] = 2.0315f * factor[i] - 4.7750f * square[i];
        memcpy(copy, x, D * columns * sizeof(float));
        EACH(i, D * columns) x[i] *= 3.4445f;
        add_product(x, columns, factor, D, 1, copy, columns, D, columns, D);
    }
}

INLINE void muon(float *live, float *means, int at, int rows, int columns, const Settings *s) {
    float *direction = gradient + at, wide[D * F];
    EACH(i, rows * columns) {
        means[at + i] += (1 - s->momentum) * (direction[i] - means[at + i]);
        direction[i] += s->momentum * (means[at + i] - direction[i]);
    }
    if (rows > columns) {
        transpose(wide, direction, rows, columns);
        orthogonalize(wide, rows);
        transpose(direction, wide, columns, rows);
    } else {
        orthogonalize(direction, columns);
    }
    float rate = s->rate * sqrtf(fmaxf(1, (float)rows / columns)), kept = 1 - s->rate * s->weight_decay;
    EACH(i, rows * columns) live[at + i] = kept * live[at + i] - rate * direction[i];
}

static void adamw(float *restrict live, float *restrict means, float *restrict squares, int at, int count,
                  float weight_decay, const Settings *s) {
    for (int i = at; i < at + count; i++) {
        means[i] += (1 - s->beta1) * (gradient[i] - means[i]);
        squares[i] += (1 - s->beta2) * (gradient[i] * gradient[i] - squares[i]);
        float step = means[i] / s->correction1 / (sqrtf(squares[i] / s->correction2) + s->adam_epsilon);
        live[i] -= s->adamw_rate * (weight_decay * live[i] + step);
    }
}

/* --- a step ------------------------------------------------------------------------------------------------------ */

static void prepare(const float *live, const Layout *layout, const Settings *s) {
    weights = live;
    if (cosine[0][0] == 0) EACH(t, T) EACH(i, E / 2) {
        cosine[t][i] = cos(t * pow(s->rope_base, -2.0 * i / E));
        sine[t][i] = sin(t * pow(s->rope_base, -2.0 * i / E));
    }
#define TRANSPOSE(at, rows, columns) transpose(transposed + (at), live + (at), rows, columns)
    TRANSPOSE(layout->embedding, V, D);
    EACH(l, L) {
        const struct Layer *at = layout->layers + l;
        const int32_t square[] = {at->query, at->key, at->value, at->output};
        EACH(i, 4) TRANSPOSE(square[i], D, D);
        TRANSPOSE(at->gate, F, D);
        TRANSPOSE(at->up, F, D);
        TRANSPOSE(at->down, D, F);
    }
    memset(gradient, 0, sizeof gradient);
}

/* state holds the weights and the optimizer's two moments, each with TOTAL values. */
void take_step(float *state, const Layout *layout, const Settings *s, int sequences, const int64_t *tokens,
               const int64_t *positions, const int64_t *targets) {
    float *live = state, *means = state + TOTAL, *squares = state + 2 * TOTAL;
    int scored = 0;
    prepare(live, layout, s);
    EACH(b, sequences) add_gradient(layout, tokens + b * T, positions + b * T, targets + b * T, s->norm_epsilon);
    EACH(i, sequences * T) scored += targets[i] >= 0;
    float scale = fminf(1 / fmaxf(1, scored), s->clip_norm / fmaxf(length_of(gradient, TOTAL), 1e-20f));
    EACH(i, TOTAL) gradient[i] *= scale;

    adamw(live, means, squares, layout->embedding, V * D, s->weight_decay, s);
    adamw(live, means, squares, layout->final_norm, D, 0, s);
    EACH(l, L) {
        const struct Layer *at = layout->layers + l;
        const int32_t square[] = {at->query, at->key, at->value, at->output};
        adamw(live, means, squares, at->attention_norm, D, 0, s);
        adamw(live, means, squares, at->mlp_norm, D, 0, s);
        EACH(i, 4) muon(live, means, square[i], D, D, s);
        muon(live, means, at->gate, F, D, s);
        muon(live, means, at->up, F, D, s);
        muon(live, means, at->down, D, F, s);
    }
}
