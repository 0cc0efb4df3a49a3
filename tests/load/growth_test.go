package load

import (
	"math"
	"math/rand/v2"
	"testing"
)

// The fewest values from which a trend can be read: three for the warm-up, and three for each part.
const trendValuesMin = 12

// trend describes the last three quarters of a series. The first quarter is the warm-up.
type trend struct {
	medians [3]float64
	// How far a median may be off because the values scatter or oscillate.
	uncertainty float64
}

func trendOf(values []float64) (t trend) {
	var deviations []float64
	for i := range t.medians {
		quarter := values[(i+1)*len(values)/4 : (i+2)*len(values)/4]
		t.medians[i] = median(quarter)
		for _, value := range quarter {
			deviations = append(deviations, math.Abs(value-t.medians[i]))
		}
	}
	t.uncertainty = 2 * median(deviations) / math.Sqrt(float64(len(values))/4)
	return t
}

// tolerance is the rise from one quarter to the next that counts as noise: an amount plus a share of the level.
type tolerance struct{ amount, share float64 }

// keepsGrowing requires two rises. A burst that lifts a high-water mark causes only one, and so does a cache that fills late.
func (t trend) keepsGrowing(noise tolerance) bool {
	rises := func(from, to float64) bool { return to-from > noise.amount+noise.share*from+t.uncertainty }
	return rises(t.medians[0], t.medians[1]) && rises(t.medians[1], t.medians[2])
}

// outgrows is for CPU time, which other load on the machine changes for all processes alike. The values must keep growing both by
// themselves and relative to those of a process whose work is constant.
func outgrows(values, control []float64, noise tolerance) bool {
	relative := make([]float64, len(values))
	for i := range values {
		relative[i] = values[i] / control[i]
	}
	return trendOf(values).keepsGrowing(noise) && trendOf(relative).keepsGrowing(tolerance{share: noise.share})
}

// synthesize returns an hour of values of a function of the time, which runs from 0 to 1.
func synthesize(at func(x float64) float64) []float64 {
	values := make([]float64, 120)
	for i := range values {
		values[i] = at(float64(i) / float64(len(values)))
	}
	return values
}

func TestGrowthOfLevels(t *testing.T) {
	for seed := range uint64(200) {
		random := rand.New(rand.NewPCG(seed, 0))
		when := random.Float64()
		during := func(x, from, to float64) float64 {
			if from <= x && x < to {
				return 1
			}
			return 0
		}
		for name, c := range map[string]struct {
			mebibytes func(x float64) float64
			grows     bool
		}{
			"constant":           {func(x float64) float64 { return 0 }, false},
			"warm-up":            {func(x float64) float64 { return 100 * (1 - math.Exp(-12*x)) }, false},
			"cache filling late": {func(x float64) float64 { return 100 * min(x, 0.55) }, false},
			"one step":           {func(x float64) float64 { return 50 * during(x, when, 1) }, false},
			"one busy period":    {func(x float64) float64 { return 50 * during(x, when, when+0.1) }, false},
			"sawtooth":           {func(x float64) float64 { return 20 * math.Mod(x*15, 1) }, false},
			"shrinking":          {func(x float64) float64 { return -20 * x }, false},
			"slow leak":          {func(x float64) float64 { return 16 * x }, true},
			"leak after warm-up": {func(x float64) float64 { return 100*min(x, 0.2) + 20*x }, true},
			"leak in steps":      {func(x float64) float64 { return 8 * math.Floor(x*6+when) }, true},
			"leak with sawtooth": {func(x float64) float64 { return 30*x + 20*math.Mod(x*15, 1) }, true},
			"quadratic":          {func(x float64) float64 { return 30 * x * x }, true},
		} {
			values := synthesize(func(x float64) float64 { return 30 + c.mebibytes(x) + random.NormFloat64()/2 })
			for range 5 {
				values[random.IntN(len(values))] += 200
			}
			if found := trendOf(values); found.keepsGrowing(heapNoise) != c.grows {
				t.Errorf("%s with seed %d: %.1f, wanted growth: %t", name, seed, found.medians, c.grows)
			}
		}
	}
}

func TestGrowthOfCPUTime(t *testing.T) {
	constant := func(float64) float64 { return 1 }
	rising := func(x float64) float64 { return 1 + 3*x }
	for name, c := range map[string]struct {
		server, client func(float64) float64
		grows          bool
	}{
		"constant":                   {constant, constant, false},
		"the machine gets busier":    {rising, rising, false},
		"the client gets cheaper":    {constant, func(x float64) float64 { return 1 / rising(x) }, false},
		"growth":                     {rising, constant, true},
		"growth on a busier machine": {func(x float64) float64 { return rising(x) * rising(x) }, rising, true},
	} {
		if outgrows(synthesize(c.server), synthesize(c.client), cpuNoise) != c.grows {
			t.Errorf("%s: wanted growth: %t", name, c.grows)
		}
	}
}
