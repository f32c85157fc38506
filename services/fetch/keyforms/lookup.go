package keyforms

import (
	"context"
	"errors"
)

// lookUpForms is findForms for a token that is limited to some keys, and so cannot scan. It tries
// each version of the key subject, with a prefix and with a header, and the plain key. It fails if
// the token covers no form.
func (k *Resolver) lookUpForms(ctx context.Context) (forms []form, _ error) {
	if err := k.loadVersions(ctx); err != nil {
		return nil, err
	}
	predicted, _ := k.predictForms(k.addVersions([]encoding{{}}, true))
	isCovered := false
	for _, f := range predicted {
		last, found, err := k.readLast(ctx, f.Key)
		if errors.Is(err, ErrLimited) {
			continue
		} else if err != nil {
			return nil, err
		}
		isCovered = true
		if found && k.owns(&last) {
			forms = append(forms, form{Key: f.Key})
			k.addRecord(&forms[len(forms)-1], &last)
		}
	}
	if !isCovered {
		return nil, ErrLimited
	}
	sortByArrival(forms)
	return k.dropForeignTombstone(forms), nil
}
