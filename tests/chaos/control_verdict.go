package main

import "slices"

// symptoms has the first violation of each check in a trial.
type symptoms map[string]string

func symptomsOf(violations []violation) symptoms {
	found := symptoms{}
	for _, v := range slices.Backward(violations) {
		found[v.check] = brief(v.text)
	}
	return found
}

// brief cuts off large values.
func brief(text string) string { return text[:min(len(text), 300)] }

// pair is the result of one schedule on both servers.
type pair struct{ tested, control symptoms }

// Timing cannot explain these, so they need no repetition.
var safetyChecks = []string{durability, equalHashes, atMostOnce, revisionOrder, watchCompleteness}

const pairsMax = 3

type verdict string

const (
	noDifference verdict = "no difference"
	notRepeated  verdict = "not repeated"
	intended     verdict = "intended"
	// More pairs are needed.
	undecided verdict = "undecided"
	// The harness has failed, or etcd did not get as far as the faults.
	void       verdict = "VOID"
	difference verdict = "DIFFERENCE"
)

// verdicts are in ascending order of importance.
var verdicts = []verdict{noDifference, notRepeated, intended, undecided, void, difference}

// intention is a difference that is there by design.
type intention struct {
	checks  []string
	applies func(schedule) bool
	reason  string
}

// docs/internals/chaos.md explains them.
var intentions = []intention{
	{
		[]string{noOperator}, func(s schedule) bool { return s.host.name == "force-alone" },
		"a reported removal is final: members that kept restarting could form a second cluster",
	},
}

// judge returns the most important verdict on the symptoms of the server under test.
func judge(s schedule, pairs []pair, intentions []intention) (worst verdict, reason string) {
	isLast := len(pairs) >= pairsMax
	pairs = slices.DeleteFunc(slices.Clone(pairs), func(p pair) bool {
		return p.tested[harness] != "" || p.control[harness] != "" || p.control[setup] != ""
	})
	if len(pairs) == 0 && isLast {
		return void, ""
	} else if len(pairs) == 0 {
		return undecided, ""
	}
	tested, control := map[string]int{}, map[string]int{}
	for _, p := range pairs {
		for check := range p.tested {
			tested[check]++
		}
		for check := range p.control {
			control[check]++
		}
	}
	worst = noDifference
	for _, check := range sortedKeys(tested) {
		v, why := undecided, check
		i := slices.IndexFunc(intentions, func(i intention) bool { return slices.Contains(i.checks, check) && i.applies(s) })
		switch {
		case control[check] == len(pairs):
			continue
		case i >= 0:
			v, why = intended, intentions[i].reason
		case slices.Contains(safetyChecks, check) && control[check] == 0:
			v = difference
		case control[check] > 0:
			v = notRepeated
		case tested[check] >= 2:
			v = difference
		case isLast && len(pairs) == 1:
			v = void
		case isLast:
			v = notRepeated
		}
		if slices.Index(verdicts, v) > slices.Index(verdicts, worst) {
			worst, reason = v, why
		}
	}
	return worst, reason
}
