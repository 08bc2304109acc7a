package kubernetes

import (
	"errors"
	"net/http"
	"testing"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/runtime/schema"
)

func TestProbeFindsALostRightToWrite(t *testing.T) {
	run(t, func(t *testing.T, e *env) {
		a, _, _ := e.bootstrap(longTTL)
		before := a.configMap().ResourceVersion
		if ok, refusal := a.group.ProbeWrite(e.ctx); !ok || refusal != nil {
			t.Errorf("with the right, ProbeWrite = %t, %v", ok, refusal)
		}
		if after := a.configMap().ResourceVersion; after != before {
			t.Errorf("the probe has changed the version from %s to %s", before, after)
		}

		a.setIntercept(func(req *http.Request) (resp *http.Response, _ error) {
			if req.Method == http.MethodPut {
				resp = respondError(apierrors.NewForbidden(schema.GroupResource{}, "g", errors.New("no role")))
			}
			return resp, nil
		})
		if ok, refusal := a.group.ProbeWrite(e.ctx); !ok || refusal == nil {
			t.Errorf("without the right, ProbeWrite = %t, %v", ok, refusal)
		}
	})
}
