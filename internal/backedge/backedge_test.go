package backedge

import "testing"

type service struct{ name string }

func TestServiceIsAvailableOnceItIsBound(t *testing.T) {
	var ref Ref[service]
	if _, bound := ref.Lookup(); bound {
		t.Error("the zero value is bound")
	}
	want := &service{name: "coordinator"}
	ref.Bind(want)
	if got, bound := ref.Lookup(); !bound || got != want {
		t.Errorf("Lookup returned %v and %t, want the bound service", got, bound)
	}
	if got := ref.Get(); got != want {
		t.Errorf("Get returned %s, want the bound service", got.name)
	}
}

func TestMisusePanicsWithTheTypeOfTheService(t *testing.T) {
	for fault, misuse := range map[string]func(*Ref[service]){
		"is used before it is bound": func(ref *Ref[service]) { ref.Get() },
		"is bound to nil":            func(ref *Ref[service]) { ref.Bind(nil) },
		"is bound twice": func(ref *Ref[service]) {
			ref.Bind(&service{})
			ref.Bind(&service{})
		},
	} {
		t.Run(fault, func(t *testing.T) {
			defer func() {
				if got, want := recover(), "the back edge to *backedge.service "+fault; got != want {
					t.Errorf("the panic is %v, want %q", got, want)
				}
			}()
			misuse(new(Ref[service]))
		})
	}
}
