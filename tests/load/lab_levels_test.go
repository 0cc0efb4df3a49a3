package load

import (
	"maps"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// Applies the rule of TestSoak to the lab's samples: lines of a process, a measurement and its value, separated by tabs.
func TestLabLevels(t *testing.T) {
	path := os.Getenv("LAB_SAMPLES")
	if path == "" {
		t.Skip("make lab-soak runs this")
	}
	content, err := os.ReadFile(path)
	must(t, err)
	series := map[string][]float64{}
	for line := range strings.Lines(string(content)) {
		at := strings.LastIndex(line, "\t")
		value, err := strconv.ParseFloat(strings.TrimSpace(line[at+1:]), 64)
		must(t, err)
		series[line[:at]] = append(series[line[:at]], value)
	}
	if len(series) == 0 {
		t.Fatal("there are no samples")
	}
	for _, name := range slices.Sorted(maps.Keys(series)) {
		if len(series[name]) < trendValuesMin {
			t.Fatalf("%s has too few samples", name)
		}
		_, measurement, _ := strings.Cut(name, "\t")
		found := trendOf(series[name])
		t.Logf("%s: %.1f", name, found.medians)
		if found.keepsGrowing(levelNoise[measurement]) {
			t.Errorf("%s keeps growing", name)
		}
	}
}
