package restore

import "testing"

func TestOnlyTopicsThatCanUseAConflictingSchemaAreRefused(t *testing.T) {
	for name, c := range map[string]struct {
		conflicts schemaConflicts
		refused   bool
	}{
		"no conflict":            {nil, false},
		"its key":                {schemaConflicts{"t-key": {7}, "t-value": nil}, true},
		"its value":              {schemaConflicts{"t-value": {7}}, true},
		"one of its records":     {schemaConflicts{"t-shop.Order": {7}, "t-value": nil}, true},
		"a record of any topic":  {schemaConflicts{"shop.Order": {7}}, false},
		"another topic's record": {schemaConflicts{"t-old-shop.Order": {7}}, false},
		"another topic":          {schemaConflicts{"t-old-value": {7}}, false},
	} {
		if why := c.conflicts.explain(&Restorable{Name: "t", Plan: &Topic{}}); why != "" {
			t.Errorf("%s, without records: %q", name, why)
		}
		if why := c.conflicts.explain(&Restorable{Name: "t", Plan: &Topic{Segments: 1}}); (why != "") != c.refused {
			t.Errorf("%s: got %q, want a refusal: %t", name, why, c.refused)
		}
	}
}
