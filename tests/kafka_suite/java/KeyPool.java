import java.security.*;
import java.util.*;

/** Reuses the RSA keys of earlier tests, because generating them takes longer than most tests. The keys of one test are distinct. */
public class KeyPool {
    private static final List<KeyPair> KEYS = new ArrayList<>();
    private static int usedCount;

    public static synchronized KeyPair take() throws NoSuchAlgorithmException {
        if (usedCount == KEYS.size()) {
            KeyPairGenerator generator = KeyPairGenerator.getInstance("RSA");
            generator.initialize(2048);
            KEYS.add(generator.generateKeyPair());
        }
        return KEYS.get(usedCount++);
    }

    static synchronized void releaseAll() { usedCount = 0; }
}
