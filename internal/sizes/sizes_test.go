package sizes

import "testing"

func TestOnlyTheNamedSizeIsReduced(t *testing.T) {
	t.Setenv(Variable, "page-bytes=7 page=3")
	for name, want := range map[string]int{"page": 3, "page-bytes": 7, "bytes": 100} {
		if got := Get(name, 100); got != want {
			t.Errorf("%s is %d, want %d", name, got, want)
		}
	}
}
