package kubernetes

import (
	"errors"
	"net/http"
	"testing"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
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

func TestProbeReportsAFailedWriteOnlyAfterASuccessfulRead(t *testing.T) {
	for name, c := range map[string]struct {
		code                  int32
		failsReads, isRefusal bool
	}{
		"a webhook denies":            {code: http.StatusBadRequest, isRefusal: true},
		"a policy denies":             {code: http.StatusUnprocessableEntity, isRefusal: true},
		"a webhook is down":           {code: http.StatusInternalServerError, isRefusal: true},
		"another replica has written": {code: http.StatusConflict},
		"the API server is not ready": {code: http.StatusServiceUnavailable, failsReads: true},
	} {
		t.Run(name, func(t *testing.T) {
			run(t, func(t *testing.T, e *env) {
				a, _, _ := e.bootstrap(longTTL)
				failure := &apierrors.StatusError{ErrStatus: metav1.Status{Status: metav1.StatusFailure, Code: c.code}}
				a.setIntercept(func(req *http.Request) (resp *http.Response, _ error) {
					if req.Method == http.MethodPut || c.failsReads {
						resp = respondError(failure)
					}
					return resp, nil
				})
				defer a.setIntercept(nil)

				ok, refusal := a.group.ProbeWrite(e.ctx)
				if ok == c.failsReads || (refusal != nil) != c.isRefusal {
					t.Errorf("ProbeWrite = %t, %v", ok, refusal)
				}
			})
		})
	}
}
